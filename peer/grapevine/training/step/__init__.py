"""The optimizer step of a task. Start reading at optimizer.py."""
