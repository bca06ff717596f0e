"""Starts scripts, as torchrun does for DDP: on this host (local/), through ssh (ssh/), and in Slurm (slurm.py).

`grapevine run` checks its options and starts the scripts before it imports torch and the daemon. A script of `--local` first waits for
the daemon at its first forward pass. With other hosts or a checkpoint, it can wait earlier, for the common seed or the order of a
directory listing. The daemon does not defer importing torch until its first all-reduce, because all scripts would then wait in the middle
of a step.

Whatever a launcher acts on is an event (grapevine/channel/events.py). With `--hosts`, each agent forwards the events from a file, so they
arrive even if a script redirects its output. The launcher takes output and files from the host that completed all steps and
fast-forwarded least.
"""
