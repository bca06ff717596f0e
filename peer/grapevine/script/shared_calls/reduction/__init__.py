"""All-reduces the gradients of divided calls: at once, streamed in buckets, or compressed. Begin to read at gradients.py."""
