"""Print as JSON how many control messages a follower sends and receives in a step, in virtual time, by the number of peers."""

import json

from tests.scripts.forward_protocol.simulation import control_messages

if __name__ == "__main__":
    print(json.dumps({str(machines): control_messages(machines) for machines in (8, 16, 32)}))
