"""What every algorithm builds on: its base class, the effects that it yields, and the control messages of a round."""
