"""`grapevine.Gossip` as a callback of the Hugging Face `Trainer` or of Lightning. A function imports only its own framework."""

from collections.abc import Sequence
from typing import Any

__all__ = ["for_lightning", "for_trainer"]


def for_trainer(address: str | Sequence[str], **options: Any) -> Any:
    """Return a callback with which a Hugging Face `Trainer` is a site of a gossip run.

    The `Trainer` evaluates the mean of all sites, on a slow link only within 5 % of its time. The final and the best model are means;
    other checkpoints do not wait for one. It stops when the run has reached its `max_steps`. The loss on the web page is updated every
    `logging_steps`, and the page shows the metrics of each evaluation. Each site reads all data in an epoch, from a start of its own.
    `num_train_epochs` stands for the steps that this site alone would need.

    All sites end with the same weights. With `load_best_model_at_end`, these are the best ones of any site. Weights that a callback loads
    at the end, such as an EMA, are averaged. A stop in `on_evaluate`, as by `EarlyStoppingCallback`, ends the run for all sites. After any
    other stop, the others train on.

    Args:
        address: `HOST:PORT` to open a run, or an invitation to join one. See `grapevine.Gossip`.
        **options: The keyword arguments of `grapevine.Gossip`, except `scheduler` and `step`.

    Returns:
        A `TrainerCallback`, for the argument `callbacks` of the `Trainer`.
    """
    from grapevine.callbacks.trainer import TrainerSite

    return TrainerSite(address, options)


def for_lightning(address: str | Sequence[str], **options: Any) -> Any:
    """Return a callback with which a Lightning `Trainer` is a site of a gossip run.

    The `Trainer` validates the mean of all sites, on a slow link only within 5 % of its time. The final and the best models are means;
    other checkpoints do not wait for one. It stops when the run has reached its number of steps. The web page shows what the module logs
    in a validation. Each site reads all data in an epoch, from a start of its own. `max_epochs` stands for the steps that this site alone
    would need.

    All sites end with the same weights, also with `WeightAveraging`, `StochasticWeightAveraging` or an EMA that is loaded at the end.
    `best_model_path` has the best model of any site. A stop after a validation, as by `EarlyStopping`, ends the run for all sites. After
    `max_time` or any other stop, the others train on.

    Args:
        address: `HOST:PORT` to open a run, or an invitation to join one. See `grapevine.Gossip`.
        **options: The keyword arguments of `grapevine.Gossip`, except `scheduler` and `step`.

    Returns:
        A `Callback`, for the argument `callbacks` of the `Trainer`.
    """
    from grapevine.callbacks.lightning import LightningSite

    return LightningSite(address, options)
