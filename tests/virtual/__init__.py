"""Runs the real daemon of every peer in virtual time, with random faults. A seed determines all faults, so each run can be repeated.

The peers train for 12 virtual seconds, with up to 17 faults:

    kill    a process ends without a message to the others; a new one starts later, or never
    stop    a process ends after it has announced this; a new one starts later, or never
    pause   a process is suspended for some time; after 3 s its connections close
    cut     the connection between two peers breaks, and they can't connect again for some time
    delay   messages between two peers take up to 2 s longer
    clock   the wall clock of a machine jumps

Then the faults end, and the test checks the following:

- Each peer finishes more rounds, and no round ends by its time-out.
- Each peer has the right state of all others, and drops no exchange with a running one.
- When training is switched off, the models converge and their mean does not change.
- With shared batches, each peer has the model of one machine after each step, up to rounding.
- With ring all-reduce, all models are equal after each round, and no contribution counts twice.
- Each exchange has counted at both ends or at none. Exceptions are exchanges at the time of a fault that affected one of the two peers or
  their connection.
- Each peer ends when it is stopped, and leaves no task and no timer behind. Its report accounts for every sample.

accidents.py instead runs a task to its end, with one accident, and checks the saved files.
sleepers.py lets a peer of an ended run meet the next one.
resumes.py resumes a task on hosts with checkpoints of different ages.
"""
