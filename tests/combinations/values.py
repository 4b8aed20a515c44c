"""The values that the suite combines. A new value is one line in `VALUES`, and `rows.py` then covers its pairs."""

from pathlib import Path

from tests.combinations.problem import CLIP_NORM, NOISE, ROWS, heavy_ball, look_ahead, nesterov

OWN_ALGORITHM = f"{Path(__file__).parents[2]}/examples/own/noloco.py:NoLoCo"


def value(*settings, **facts):
    """Return a value that the proposer chooses with `--set` for each of `settings`. `facts` are fields of `Row`."""
    return settings, facts


_MONITOR = ("shared.metrics.gap.kind=mean", "training.monitor=gap", "training.monitor_mode=min")

# The first value of each dimension is its default.
VALUES = {
    "topology": {
        "group": value(),
        "ring": value("topology=ring", sites=5, is_one_group=False),
        "hub": value("topology=hub.txt", sites=5, is_one_group=False, has_hub=True),
        "forwarded": value(has_hub=True),
        "groups": value("averaging.group_size=3", sites=6, is_one_group=False),
    },
    "algorithm": {
        "fedavg": value("training.algorithm=fedavg"),
        "spectral": value("training.algorithm=spectral"),
        "fedavgm": value("training.algorithm=fedavgm", outer_step=look_ahead, memory=2),
        "diloco": value("training.algorithm=diloco", "training.options.beta=0.5", outer_step=nesterov),
        "diffusion": value("training.algorithm=exact-diffusion", gain=0.5),
        "personal": value(
            "training.algorithm=partial-sharing", 'training.options.personal=["bias"]', has_own_bias=True
        ),
        "file": value(f"training.algorithm={OWN_ALGORITHM}", outer_step=heavy_ball),
    },
    "optimizer": {"sgd": value(), "adam": value("training.share_moments=true")},
    "weights": {"equal": value(), "weighted": value(f"weighted={max(ROWS)}")},
    "bits": {
        "32bit": value(),
        "16bit": value("averaging.bits=16", tolerance=2e-3),
        "8bit": value("averaging.bits=8", tolerance=2e-3),
    },
    "monitor": {"last": value(), "monitor": value(*_MONITOR), "patience": value(*_MONITOR, "training.patience=2")},
    "privacy": {
        "exact": value(),
        "dp-sgd": value("epsilon=50", "training.local_steps=2", "privacy.examples.clip=3"),
        "member-dp": value(f"privacy.noise={NOISE}", "privacy.epsilon=128", f"training.clip_norm={CLIP_NORM}"),
    },
    "size": {"small": value(), "large": value("base_by_hash=true")},  # also with a state in `keep` that gets a file
    "inputs": {"arrays": value(), "fit": value("inputs=inputs.json")},  # It sums nothing, so it also suits DP.
    "script": {"installed": value(), "sent": value()},
    # The rest is not in a proposal. `train.py` has the loops and the ways to save, and `job.py` has the events.
    "loop": {"step": value(), "epochs": value(), "no-step": value(), "while": value(), "parts": value()},
    "saving": {"careful": value(), "unguarded": value(), "by-number": value()},
    "statistics": {"no-norm": value(), "own-statistics": value()},
    "event": {
        "calm": value(),
        "idle": value(),
        "restart": value(),
        "reboot": value(),
        "missed": value("deadlines.reconnect=2", is_away=True),
        # The others await its last evaluation for `deadlines.training`, and then stay for twice `deadlines.round`.
        "death": value("deadlines.reconnect=2", "deadlines.round=15", "deadlines.training=30", is_away=True),
        # After the split, the last link must return within `reconnect` of the others.
        "split": value("deadlines.reconnect=15", "deadlines.round=15"),
        "late": value(
            *(f"deadlines.{wait}=20" for wait in ("training", "start", "round")), "deadlines.reconnect=2", is_away=True
        ),
    },
}
