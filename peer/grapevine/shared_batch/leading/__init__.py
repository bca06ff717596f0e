"""The components of the leader (../leader.py): membership, the open step, deadlines and the sharding plan."""
