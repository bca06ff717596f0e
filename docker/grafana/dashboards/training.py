"""Creates the panels about evaluations and checkpoints, which several dashboards share."""

from dashboards.layout import Section
from dashboards.panels import AnyPanel, Query, time_series

MODELS = "mean: the mean of all peers' models. replica: a peer's own model, or the average result of several."


def evaluation_section(selector: str) -> Section:
    def by_model(metric: str, *by: str) -> str:
        """Return the mean result of the replicas, and the newest result of the mean model."""
        labels = ", ".join(("model", *by))
        model = f"grapevine_evaluated_model{{{selector}}}"
        rounds = f"grapevine_eval_round{{{selector}}} * on (instance, peer) group_left (model) {model}"
        of_mean = f'grapevine_evaluated_model{{{selector},model="mean"}}'
        outdated = f"(({rounds}) < on (model) group_left () max by (model) ({rounds})) and {of_mean}"
        values = f"{metric}{{{selector}}} * on (instance, peer) group_left (model) {model}"
        return f"avg by ({labels}) (({values}) unless on (instance, peer) ({outdated}))"

    return Section(
        "Evaluation",
        [
            time_series(
                "Test loss",
                f"Loss on the test set. {MODELS}",
                Query(by_model("grapevine_eval_loss"), "{{model}}"),
                unit="none",
                from_zero=False,
            ),
            time_series(
                "Test accuracy",
                f"Accuracy on the test set, if the task measures it. {MODELS}",
                Query(by_model("grapevine_eval_accuracy_ratio"), "{{model}}"),
                unit="percentunit",
                most=1,
            ),
            time_series(
                "Metrics of the task",
                f"The values of a task's `evaluate` or of `log_metrics`. Click on a name in the legend to show only that one. {MODELS}",
                Query(by_model("grapevine_eval_metric", "metric"), "{{metric}} ({{model}})"),
                unit="none",
                from_zero=False,
            ),
            time_series(
                "Best value",
                "The best value so far of the metric that --monitor names.",
                Query(f"quantile by (name) (0.5, grapevine_best_metric{{{selector}}})", "{{name}}"),
                unit="none",
                from_zero=False,
            ),
        ],
    )


def checkpoint_age(selector: str, width: int) -> AnyPanel:
    return time_series(
        "Age of the last checkpoint",
        "The training time that a peer would lose in a crash. It drops with each checkpoint. Needs --checkpoint.",
        Query(f"max by (peer) (grapevine_checkpoint_age_seconds{{{selector}}})", "peer {{peer}}"),
        unit="s",
        width=width,
    )
