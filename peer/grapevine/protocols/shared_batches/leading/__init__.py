"""The parts of the leader (../leader.py): its machines, the open step, the deadlines and the plan."""
