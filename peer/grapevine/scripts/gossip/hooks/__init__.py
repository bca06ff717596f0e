"""The gossip engine in the script's process: the script takes local steps, reports its model, and continues with the mixed model.

Start reading at gossip_loop.py. life_cycle.py has the states of a script.
"""
