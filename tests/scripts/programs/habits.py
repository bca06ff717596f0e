"""Habits of training scripts. Each one is a short loop that returns its model and the figures that it would print."""

import copy
import io
import sys
from collections import namedtuple
from contextvars import ContextVar

import torch
import torch.nn.functional as F
from emulation import Slow, report
from torch import nn
from torch.utils.checkpoint import checkpoint

#: shares: whether two machines must divide most of its samples. tolerance: None if the results may differ from those of one machine.
Habit = namedtuple("Habit", "run shares tolerance")
HABITS = {}
STEPS, ROWS = 8, 12
kept = []


def habit(shares=True, tolerance=1e-4):
    def add(function):
        HABITS[function.__name__] = Habit(function, shares, tolerance)
        return function

    return add


def net(*middle, inputs=4, outputs=3):
    return nn.Sequential(nn.Linear(inputs, 16), Slow(), *middle, nn.Tanh(), nn.Linear(16, outputs))


class Around(nn.Module):
    """A network whose forward pass is a function of the module and its arguments."""

    def __init__(self, function, **parts):
        super().__init__()
        self.function, self.net = function, net()
        for name, part in parts.items():
            setattr(self, name, part)

    def forward(self, *args, **options):
        return self.function(self, *args, **options)


def batches(rows=ROWS):
    for _ in range(STEPS):
        x = torch.randn(rows, 4)
        yield x, x[:, :3].argmax(1)


def sgd(model, **options):
    return torch.optim.SGD(model.parameters(), 0.2, momentum=0.5, **options)


def train(model, loss_of=None, data=None, optimizer=None):
    optimizer, figures = optimizer or sgd(model), []
    for x, y in data or batches():
        optimizer.zero_grad()
        loss = loss_of(x, y) if loss_of else F.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        figures.append(loss.item())
    return model, figures


# precision, memory and compilers


def device_of(model):
    return next(model.parameters()).device.type


def with_autocast(model):
    return torch.autocast(device_of(model), torch.bfloat16)(lambda x, y: F.cross_entropy(model(x), y))


@habit(tolerance=2e-2)
def autocast():
    model = net()
    return train(model, with_autocast(model))


@habit(tolerance=2e-2)
def bfloat16_weights():
    model = net().bfloat16()
    return train(model, lambda x, y: F.cross_entropy(model(x.bfloat16()).float(), y))


@habit(tolerance=1e-6)
def float64_weights():
    model = net().double()
    return train(model, lambda x, y: F.cross_entropy(model(x.double()), y))


@habit(tolerance=5e-3)
def scaler_with_overflow():
    model, figures = net(), []
    optimizer, scaler = sgd(model), torch.amp.GradScaler(device_of(model), init_scale=2.0**10)
    for step, (x, y) in enumerate(batches()):
        with torch.autocast(device_of(model), torch.float16):
            loss = F.cross_entropy(model(x), y) * (1e9 if step == 5 else 1)
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        figures.append(scaler.get_scale())
    return model, figures


def checkpoint_inside(is_reentrant):
    def forward(self, x):
        return checkpoint(self.net[2:], self.net[:2](x), use_reentrant=is_reentrant)

    return train(Around(forward))


def checkpoint_around(is_reentrant):
    model = net()
    return train(
        model, lambda x, y: F.cross_entropy(checkpoint(model, x.requires_grad_(), use_reentrant=is_reentrant), y)
    )


@habit()
def checkpoint_inside_the_call():
    return checkpoint_inside(False)


@habit()
def reentrant_checkpoint_inside_the_call():
    return checkpoint_inside(True)


@habit(shares=False)
def checkpoint_around_the_call():
    return checkpoint_around(False)


@habit(shares=False)
def reentrant_checkpoint_around_the_call():
    return checkpoint_around(True)


@habit(shares=False)
def reentrant_checkpoint_after_the_call():
    model = nn.ModuleList([net(), nn.Linear(3, 3)])
    return train(model, lambda x, y: F.cross_entropy(checkpoint(model[1], model[0](x), use_reentrant=True), y))


def compilable():
    torch.compiler.reset()
    model = net()
    model[1].forward = torch.compiler.disable(model[1].forward)
    return model


@habit()
def compiled_model():
    return train(torch.compile(compilable(), backend="aot_eager"))


@habit(shares=False)
def compiled_loss_with_the_model():
    model = nn.Linear(4, 3)
    return train(model, torch.compile(lambda x, y: F.cross_entropy(model(x), y), backend="aot_eager", fullgraph=True))


@habit()
def compiled_loss_of_large_results():
    return with_large_results(torch.compile(lambda z, y: F.cross_entropy(z.tanh(), y), backend="aot_eager"))


@habit()
def compiled_in_place():
    model = compilable()
    model.compile(backend="aot_eager")
    return train(model)


@habit(shares=False)
def compiled_step():
    model = compilable()
    optimizer = sgd(model)

    @torch.compile(backend="aot_eager")
    def step(x, y):
        optimizer.zero_grad()
        loss = F.cross_entropy(model(x), y)
        loss.backward()
        optimizer.step()
        return loss

    return model, [step(x, y).item() for x, y in batches()]


@habit()
def compiled_loss_and_optimizer():
    model, figures = net(), []
    optimizer, loss_of = sgd(model), torch.compile(lambda *args: F.cross_entropy(*args), backend="aot_eager")

    @torch.compile(backend="aot_eager")
    def update():
        nn.utils.clip_grad_value_(model.parameters(), 0.1)
        optimizer.step()
        optimizer.zero_grad()

    for x, y in batches():
        loss = loss_of(model(x), y)
        loss.backward()
        update()
        figures.append(loss.item())
    return model, figures


# gradients and optimizers


@habit()
def accumulation_with_a_penalty():
    model, figures = net(), []
    optimizer = sgd(model)
    for step, (x, y) in enumerate(batches()):
        (F.cross_entropy(model(x), y) + 0.01 * sum(each.square().sum() for each in model.parameters())).backward()
        if step % 3 == 1:
            figures.append(nn.utils.clip_grad_norm_(model.parameters(), 1.0).item())
            optimizer.step()
            optimizer.zero_grad(set_to_none=False)
    return model, figures


@habit()
def two_calls_in_one_backward_pass():
    model = net()
    return train(model, lambda x, y: F.cross_entropy(model(x) * model(x.flip(1)), y))


class Failing(torch.autograd.Function):
    """Its backward pass can raise an error."""

    @staticmethod
    def forward(context, x, fails):
        context.fails = fails
        return x.clone()

    @staticmethod
    def backward(context, gradient):
        if context.fails:
            raise RuntimeError("out of memory")
        return gradient, None


@habit()
def error_in_a_backward_pass():
    model = Around(lambda self, x: self.net[1:](Failing.apply(self.net[0](x), bool((x[:, 0] == 9).all()))))
    optimizer, figures = sgd(model), []
    for step, (x, y) in enumerate(batches()):
        x[:, 0] = 9 if step == 5 else x[:, 0]
        try:
            (loss := F.cross_entropy(model(x), y)).backward()
        except RuntimeError:
            optimizer.zero_grad()
            continue
        optimizer.step()
        optimizer.zero_grad()
        figures.append(loss.item())
    return model, figures


@habit()
def hook_for_one_backward_pass():
    model = net()

    def loss_of(x, y):
        loss = F.cross_entropy(model(x), y)
        hook = model[0].weight.register_hook(lambda gradient: hook.remove() or gradient.clamp(-0.01, 0.01))
        return loss

    return train(model, loss_of)


@habit()
def several_optimizers():
    model = nn.ModuleList([net(outputs=4), net()])
    optimizers = [sgd(model[0]), torch.optim.Adam(model[1].parameters(), 0.01)]
    for x, y in batches():
        F.cross_entropy(model[1](model[0](x)), y).backward()
        for each in optimizers:
            each.step()
            each.zero_grad()
    return model, []


@habit(tolerance=1e-3)
def lbfgs():
    model, (x, y) = net(), next(batches())
    optimizer = torch.optim.LBFGS(model.parameters(), 0.1, max_iter=3)

    def closure():
        optimizer.zero_grad()
        loss = F.cross_entropy(model(x), y)
        loss.backward()
        return loss

    return model, [optimizer.step(closure).item() for _ in range(3)]


@habit(shares=False)
def retain_graph():
    model = net()

    def loss_of(x, y):
        result = model(x)
        result.square().mean().backward(retain_graph=True)
        return F.cross_entropy(result, y)

    return train(model, loss_of)


@habit(shares=False)
def gradients_as_values():
    model = net()
    for x, y in batches():
        gradients = torch.autograd.grad(F.cross_entropy(model(x), y), list(model.parameters()))
        for each, gradient in zip(model.parameters(), gradients, strict=True):
            each.data -= 0.2 * gradient
    return model, [float(each.grad is None) for each in model.parameters()]


@habit(shares=False)
def backward_for_some_parameters():
    model = net()
    optimizer = sgd(model)
    for x, y in batches():
        optimizer.zero_grad()
        F.cross_entropy(model(x), y).backward(inputs=list(model[0].parameters()))
        optimizer.step()
    return model, []


@habit(shares=False)
def gradient_penalty():
    model = net()

    def loss_of(x, y):
        result = model(x.requires_grad_())
        (slope,) = torch.autograd.grad(result.sum(), x, create_graph=True)
        return F.cross_entropy(result, y) + 0.1 * slope.square().mean()

    return train(model, loss_of)


@habit()
def adversarial_examples():
    model = net()

    def loss_of(x, y):
        F.cross_entropy(model(x.requires_grad_()), y).backward()
        model.zero_grad()
        return F.cross_entropy(model(x.detach() + 0.1 * x.grad), y)

    return train(model, loss_of)


@habit()
def gradients_that_the_script_holds():
    model, figures = net(), []
    flat = torch.zeros(sum(each.numel() for each in model.parameters()))
    for each, part in zip(model.parameters(), flat.split([each.numel() for each in model.parameters()]), strict=True):
        each.grad = part.view_as(each)
    optimizer = sgd(model)
    for x, y in batches():
        flat.zero_()
        F.cross_entropy(model(x), y).backward()
        figures.append(flat.norm().item())
        optimizer.step()
    return model, figures


@habit()
def frozen_between_call_and_backward():
    model = net()

    def loss_of(x, y):
        model.requires_grad_(True)
        result = model(x)
        model[0].requires_grad_(False)
        return F.cross_entropy(result, y)

    return train(model, loss_of)


@habit()
def frozen_during_the_call():
    model = nn.ModuleList([net(outputs=4), net()])

    def loss_of(x, y):
        model[1][0].requires_grad_(False)
        result = model[1](model[0](x))
        model[1][0].requires_grad_(True)
        return F.cross_entropy(result, y)

    return train(model, loss_of)


@habit()
def weights_changed_before_the_gradient_is_read():
    model = net()
    optimizer = sgd(model)
    for x, y in batches():
        F.cross_entropy(model(x), y).backward()
        with torch.no_grad():
            for each in model.parameters():
                each.mul_(0.9)
        optimizer.step()
        optimizer.zero_grad()
    return model, []


@habit()
def tied_and_unused_parameters():
    model = Around(lambda self, x: self.again(self.net[:3](x)), again=nn.Linear(16, 3), unused=nn.Linear(2, 2))
    model.again.weight = model.net[3].weight
    return train(model, optimizer=sgd(model, weight_decay=0.1))


@habit()
def experts_that_few_rows_use():
    def forward(self, x):
        result, chosen = self.net(x), x[:, 0] > 1.3
        if chosen.any():
            result = result.index_add(0, chosen.nonzero()[:, 0], self.expert(x[chosen]))
        return result

    model = Around(forward, expert=nn.Linear(4, 3))
    return train(model, optimizer=sgd(model, weight_decay=0.1))


@habit(shares=False)
def sparse_gradients():
    model = nn.Sequential(nn.Embedding(3, 4, sparse=True), net())
    return train(model, lambda x, y: F.cross_entropy(model(y), y), optimizer=torch.optim.SGD(model.parameters(), 0.2))


@habit(shares=False)
def embedding_with_a_largest_norm():
    model = nn.Sequential(nn.Embedding(30, 4, max_norm=1.5), net())
    return train(model, lambda x, y: F.cross_entropy(model(torch.randint(30, y.shape)), y))


@habit()
def teacher_and_inference_mode():
    model, figures = net(), []
    teacher = copy.deepcopy(model).requires_grad_(False)

    def loss_of(x, y):
        with torch.inference_mode():
            figures.append(model(x).sum().item())
            target = teacher(x.flip(1))
        return F.mse_loss(model(x), target.clone())

    return model, train(model, loss_of)[1] + figures


@habit()
def recurrent_state():
    model = Around(lambda self, x, state: self.lstm(self.net(x.transpose(0, 1)).transpose(0, 1), state))
    model.lstm, states = nn.LSTM(3, 3, 2), [(torch.zeros(2, ROWS, 3), torch.zeros(2, ROWS, 3))]

    def loss_of(x, y):
        result, state = model(torch.stack([x, -x, x * x]), states.pop())
        states.append(tuple(each.detach() for each in state))
        return F.cross_entropy(result[-1], y)

    return train(model, loss_of)


# random numbers and statistics


@habit(tolerance=None)
def dropout():
    return train(net(nn.Dropout(0.3)))


def noisy_checkpoint(layer, is_reentrant):
    model = Around(lambda self, x: checkpoint(self.last, self.net(x), use_reentrant=is_reentrant))
    model.last = nn.Sequential(nn.Linear(3, 8), layer, nn.Linear(8, 3))
    return train(model, data=batches(32))


@habit(tolerance=None)
def dropout_in_a_checkpoint():
    return noisy_checkpoint(nn.Dropout(0.3), False)


@habit(shares=False)
def batch_norm_in_a_checkpoint():
    return noisy_checkpoint(nn.BatchNorm1d(8), False)


@habit(tolerance=None)
def dropout_in_a_reentrant_checkpoint():
    return noisy_checkpoint(nn.Dropout(0.3), True)


@habit(tolerance=None)
def batch_norm():
    return train(net(nn.BatchNorm1d(16)), data=batches(32))


@habit(shares=False)
def batch_norm_with_few_samples():
    return train(net(nn.BatchNorm1d(16)), data=batches(31))


@habit(shares=False)
def spectral_norm():
    return train(net(nn.utils.parametrizations.spectral_norm(nn.Linear(16, 16))))


@habit(shares=False)
def weight_norm_by_hook():
    return train(net(nn.utils.spectral_norm(nn.Linear(16, 16))))


# large results


def with_large_results(loss_of):
    model = net(outputs=6000)
    return train(model, lambda x, y: loss_of(model(x), y))


@habit()
def large_results_in_cross_entropy():
    return with_large_results(lambda z, y: F.cross_entropy(z.view(-1, 3000)[:, 1:].float(), y.repeat_interleave(2)))


@habit()
def large_results_changed_in_place():
    def loss_of(z, y):
        z /= 2
        z[:, 5] = -3.0
        return F.cross_entropy(z, y)

    return with_large_results(loss_of)


@habit()
def large_results_changed_through_a_view():
    def loss_of(z, y):
        before, view = z * 2, z[:, :3000]
        z[:, :2].mul_(3)
        return F.cross_entropy(z, y) + F.cross_entropy(view, y) + F.cross_entropy(before, y)

    return with_large_results(loss_of)


@habit()
def large_results_in_other_functions():
    def loss_of(z, y):
        figures = z.detach().numpy(force=True).std() + z.data.max() + len(z.tolist()) + copy.deepcopy(z.detach()).min()
        rest = z.sum(1, keepdim=True).mean() + z.mean(dim=(0, 1)) + z.transpose(0, 1)[0, 1] + z[..., 0].softmax(0)[0]
        return F.cross_entropy(z, y, label_smoothing=0.1) + 1e-4 * rest + torch.cat([z, z]).square().mean() + figures

    return with_large_results(loss_of)


@habit()
def large_results_read_after_the_step():
    model, results = net(outputs=6000), []

    def loss_of(x, y):
        results.append(model(x))
        return F.cross_entropy(results[-1], y)

    return model, train(model, loss_of)[1] + [each.detach()[:, :3].square().sum().item() for each in results]


@habit()
def gradient_of_a_large_result():
    model, results, figures = net(outputs=6000), [], []

    def loss_of(x, y):
        figures.extend([results.pop().grad.norm().item()] if results else [])
        results.append(model(x))
        results[0].retain_grad()
        results[0].register_hook(lambda gradient: 2 * gradient)
        return F.cross_entropy(results[0], y)

    return model, train(model, loss_of)[1] + figures


# trials that could pass by chance


@habit()
def mean_inside_the_model():
    model = Around(lambda self, x, y: F.cross_entropy(self.net(x), y))
    return train(model, model)


def padded_later():
    for step in range(STEPS):
        x = torch.randn(ROWS, 5, 4)
        y = x[..., :3].argmax(2)
        yield x, y.masked_fill(torch.arange(5) > torch.randint(5, (ROWS, 1)), -100) if step > 4 else y


@habit(shares=False)
def mean_over_tokens_without_padding_at_first():
    model = Around(lambda self, x, y: F.cross_entropy(self.net(x).flatten(0, 1), y.flatten()))
    return train(model, model, padded_later())


@habit(shares=False)
def masked_mean_without_padding_at_first():
    model = Around(lambda self, x, mask: (self.net(x).square().sum(2) * mask).sum() / mask.sum())
    return train(model, lambda x, y: model(x, (y >= 0).float()), padded_later())


@habit(shares=False)
def selected_mean_without_padding_at_first():
    model = Around(lambda self, x, y: self.net(x)[y >= 0].square().mean())
    return train(model, model, padded_later())


@habit(shares=False)
def selected_rows_without_padding_at_first():
    model = Around(lambda self, x, y: self.net(x)[y >= 0])
    return train(model, lambda x, y: F.cross_entropy(model(x, y), y[y >= 0]), padded_later())


@habit(shares=False)
def class_weights_with_one_class_at_first():
    model = Around(lambda self, x, y: F.cross_entropy(self.net(x), y, torch.tensor([1.0, 5.0, 0.2])))
    return train(model, model, ((x, y * (step > 4)) for step, (x, y) in enumerate(batches())))


@habit(shares=False)
def sizes_equal_by_chance():
    model = Around(lambda self, x, classes: self.net(x) @ self.net(classes).T)
    classes = torch.randn(ROWS, 4)
    return train(model, lambda x, y: F.cross_entropy(model(x, classes), y))


@habit(shares=False)
def mixing_behind_a_layer_of_zeros():
    model = Around(lambda self, x: self.net(x) + self.gate(x - x.mean(0)), gate=nn.Linear(4, 3))
    nn.init.zeros_(model.gate.weight)
    return train(model)


@habit(shares=False, tolerance=2e-2)
def weak_mixing_with_autocast():
    model = Around(lambda self, x: self.net(x + 0.01 * x.mean(0)))
    return train(model, with_autocast(model))


@habit(shares=False)
def mixing_that_an_argument_turns_on():
    model, strengths = Around(lambda self, x, strength: self.net(x + strength * x.mean(0))), [1.0] * 3 + [0.0] * 5
    return train(model, lambda x, y: F.cross_entropy(model(x, strengths.pop()), y))


@habit(shares=False)
def mixing_that_an_attribute_turns_on():
    model = Around(lambda self, x: self.net(x - x.mean(0) if self.centers else x))
    switches = [True] * 3 + [False] * 5

    def loss_of(x, y):
        model.centers = switches.pop()
        return F.cross_entropy(model(x), y)

    return train(model, loss_of)


@habit(shares=False)
def rows_that_refer_to_other_rows():
    model = Around(lambda self, x, partners: self.net(x + x[partners]))
    return train(model, lambda x, y: F.cross_entropy(model(x, y), y))


# modules that leak their rows


def leaking(keep, read, **parts):
    def forward(self, x):
        result = self.net(x)
        keep(self, result)
        return result

    model = Around(forward, **parts)
    return train(model, lambda x, y: F.cross_entropy(model(x), y) + read(model).square().mean())


@habit()
def leak_through_an_attribute():
    return leaking(lambda self, z: setattr(self, "last", z), lambda model: model.last)


@habit()
def leak_through_a_buffer():
    return leaking(
        lambda self, z: self.mean.lerp_(z.detach().mean(0), 0.5),
        lambda model: model.mean,
        mean=nn.Buffer(torch.ones(3)),
    )


@habit()
def leak_through_a_global_list():
    kept.clear()
    return leaking(lambda _, z: kept.append(z), lambda _: kept[-1] + len(kept))


@habit()
def leak_through_a_class():
    class History:
        results = []  # noqa: RUF012

    return leaking(lambda _, z: History.results.append(z), lambda _: History.results[-1] + len(History.results))


@habit()
def leak_through_a_logger():
    log = io.StringIO()
    model, _ = leaking(lambda _, z: print(z.mean().item(), file=log), lambda _: torch.zeros(()))
    return model, [float(each) for each in log.getvalue().split()]


@habit(shares=False)
def leak_through_a_hook():
    model, seen = net(), []
    model[2].register_forward_hook(lambda _, __, result: seen.append(result))
    return train(model, lambda x, y: F.cross_entropy(model(x), y) + seen[-1].square().mean() + len(seen))


@habit()
def leak_through_a_context_variable():
    collector = ContextVar("collector")
    token = collector.set({"results": []})
    trained = leaking(
        lambda _, z: collector.get()["results"].append(z),
        lambda _: sum(each.detach() for each in collector.get()["results"]),
    )
    collector.reset(token)
    return trained


@habit(shares=False)
def hook_that_the_first_call_installs():
    def forward(self, x):
        if not hasattr(self, "hook"):
            self.hook = self.net[0].register_forward_hook(lambda _, __, result: 0.5 * result)
        return self.net(x)

    return train(Around(forward))


@habit(shares=False)
def gradients_scaled_by_frequency():
    model = nn.Sequential(nn.Embedding(30, 4, scale_grad_by_freq=True), net())
    return train(model, lambda x, y: F.cross_entropy(model(torch.randint(30, y.shape)), y))


@habit()
def leak_through_an_argument():
    model = Around(lambda self, x: self.net(x.mul_(2)))
    return train(model, lambda x, y: F.cross_entropy(model(x), y) + x.mean())


@habit()
def leak_through_a_dict():
    model = Around(lambda self, batch: batch.update(result=self.net(batch["x"])))
    return train(model, lambda x, y: model(batch := {"x": x}) or F.cross_entropy(batch["result"], y))


@habit()
def dict_that_is_filled_and_returned():
    model = Around(lambda self, batch: batch.update(result=self.net(batch.pop("x")) * 2) or batch)
    return train(
        model, lambda x, y: F.cross_entropy(model(batch := {"x": x})["result"] + batch["result"], y) + len(batch)
    )


@habit()
def leak_through_a_cache():
    class Cache:
        result = None

    model, cache = Around(lambda self, x, cache: setattr(cache, "result", self.net(x))), Cache()
    return train(model, lambda x, y: model(x, cache) or F.cross_entropy(cache.result, y))


@habit(shares=False)
def leak_that_begins_later():
    def forward(self, x, is_late):
        if is_late > 0:
            self.mean.lerp_(x.mean(0), 0.5)
        return self.net(x)

    model, steps = Around(forward, mean=nn.Buffer(torch.ones(4))), iter(torch.arange(STEPS) - 4)
    return train(model, lambda x, y: F.cross_entropy(model(x, next(steps)), y))


def run(name):
    """Return the model and the figures of a habit. The last figure shows the state of the random generator."""
    torch.manual_seed(0)
    model, figures = HABITS[name].run()
    return model, [*figures, torch.rand(()).item()]


if __name__ == "__main__":
    for name in sys.argv[1:] or HABITS:
        model, figures = run(name)
        report(name, model, dict(enumerate(figures)))
