"""Resets the state of an optimizer that has stepped with faulty gradients."""

from torch.optim import LBFGS, Adagrad, Optimizer


def reset_state(optimizer: Optimizer) -> None:
    """Discard the momentum and the moments of one of torch's optimizers. Other classes may not rebuild their state, so they keep it."""
    if type(optimizer) is Adagrad:  # its constructor creates the state
        for state in optimizer.state.values():
            state["sum"].fill_(optimizer.defaults["initial_accumulator_value"])
    elif type(optimizer).__module__.startswith("torch.optim") and not isinstance(optimizer, LBFGS):
        optimizer.state.clear()
