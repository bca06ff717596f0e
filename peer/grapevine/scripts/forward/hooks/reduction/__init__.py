"""All-reduces the gradients of sharded passes: in one piece, streamed in buckets, or compressed. Start reading at gradients.py."""
