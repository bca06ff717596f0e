"""Patches a script's file functions, so that all peers read the same inputs and only valid results reach the user's files.

Start reading at layer.py. functions.py translates each call into a read, write, move, deletion or listing. operations.py records it, and
a policy chooses the path. An engine only reports `Engine.position` (../file_wiring.py).

1. A script that replays steps runs in a copy-on-write mirror (overlay.py). After a restart, the mirror shows the start of the run
   (journal.py), so the script does not resume from its own `last.pt`.
2. When the weights are valid, the mirror adopts the files of the interrupted run (replay.py). A binary file that the script reads gets
   its version of that step (versions.py).
3. After that run's last step, the changes are published (publishing.py). The mirror becomes a symlink to the root, so the script's paths
   stay valid, and nothing is copied in the background.
4. Files with stale weights remain visible only to the script (withheld.py).

Writes of native code and of child processes can bypass the mirror (escapes.py). A file that something else has changed during the
interruption stays, and this run's version gets another name (conflicts.py).
"""
