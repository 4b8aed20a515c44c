"""Users' algorithms, which tests load as FILE.py:CLASS. Some work only while all peers are in one tensor."""

from dataclasses import dataclass

import torch

from p2pfl.lab import Algorithm, Request


@dataclass(frozen=True)
class DAdam(Algorithm):
    """arXiv 2410.11998: average the old models, and add a local step of Adam."""

    single_step = True
    plain = True

    def init(self, x, space):
        return {"x": x, "m": torch.zeros_like(x), "v": torch.zeros_like(x), "t": x.new_zeros(space.n)}

    def propose(self, state, local, space):
        g = local.gradient(state["x"])
        moved = {"m": 0.9 * state["m"] + 0.1 * g, "v": 0.999 * state["v"] + 0.001 * g * g, "t": state["t"] + 1}
        return {**state, **moved}, Request((state["x"],))

    def apply(self, state, reply, local, space):
        m = space.scale(state["m"], 1 / (1 - 0.9 ** state["t"]))
        v = space.scale(state["v"], 1 / (1 - 0.999 ** state["t"]))
        return {**state, "x": reply.vectors[0] - local.lr * m / (v.sqrt() + 1e-8)}


@dataclass(frozen=True)
class Decor(Algorithm):
    """arXiv 2405.01031. The ring is written in, because an algorithm cannot ask for its neighbors."""

    own: float = 0.1
    paired: float = 1.0
    clip: float = 1.0
    single_step = True
    plain = True

    def init(self, x, space):
        return {"x": x}

    def propose(self, state, local, space):
        g = space.rows(local.gradient(state["x"]))
        g = g * (self.clip / g.norm(dim=1, keepdim=True)).clamp(max=1)
        link = self.paired * torch.randn_like(g)
        noisy = g + self.own * torch.randn_like(g) + link - link.roll(1, 0)
        return state, Request((state["x"] - local.lr * space.from_rows(noisy),))

    def apply(self, state, reply, local, space):
        return {"x": reply.vectors[0]}


class Plain(Algorithm):
    def init(self, x, space):
        return {"x": x}

    def propose(self, state, local, space):
        return state, Request((self.sent(local.steps(state["x"]).x, space),))

    def sent(self, x, space):
        return x

    def apply(self, state, reply, local, space):
        return {"x": reply.vectors[0]}


class Noisy(Plain):
    def sent(self, x, space):
        return x + 0.01 * torch.randn_like(x)


class Centered(Plain):
    def sent(self, x, space):
        return space.from_rows(space.mean(x))


class Normalized(Plain):
    def sent(self, x, space):
        return x / x.norm()


class CommonCoin(Plain):
    def sent(self, x, space):
        return x * torch.rand(())


class PeeksWhenMissed(Plain):
    def missed(self, before, state, request, local, space):
        return {"x": space.from_rows(space.mean(request.vectors[0]))}


class Undoes(Plain):
    def propose(self, state, local, space):
        x = local.steps(state["x"]).x
        return {"x": x}, Request((x,))

    def missed(self, before, state, request, local, space):
        return before


class InPlace(Plain):
    def propose(self, state, local, space):
        local.steps(state["x"], out=state["x"])
        return state, Request((state["x"],))


class Undeclared(Plain):
    def propose(self, state, local, space):
        return state, Request((local.steps(state["x"]).x, state["x"]))


class Two(Undeclared):
    vectors = 2


class Weighs(Plain):
    def propose(self, state, local, space):
        return state, Request((local.steps(state["x"]).x,), (torch.ones(space.n),))


class Idle(Plain):
    def propose(self, state, local, space):
        return state, Request((state["x"],))


class TrainsLate(Plain):
    def apply(self, state, reply, local, space):
        return {"x": local.steps(reply.vectors[0]).x}


class DrawsLate(Plain):
    def apply(self, state, reply, local, space):
        return {"x": reply.vectors[0] + torch.randn_like(state["x"])}


class Personal(Plain):
    def stays(self, tensor):
        return tensor == "head"
