"""Three members retrain every month with the manual's recipe, and one of them has wrong labels for a month."""

import json
import re
import shlex
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from p2pfl import save_model
from p2pfl.node.consortium.followed_commands import is_followed
from p2pfl.script.launch.result_file import RESULT_FILE
from tests.histories import monthly, rare_outcome
from tests.histories.fixtures import MARKS, python  # noqa: F401
from tests.histories.sites import Sites, production

pytestmark = MARKS

TRAINING_ROWS = {"a": 60, "b": 80, "c": 400}


def drawn(rows, seed):
    generator = torch.Generator().manual_seed(seed)
    inputs = torch.randn(rows, 20, generator=generator)
    return inputs, (inputs @ torch.linspace(-1, 1, 20) + 0.8 * torch.randn(rows, generator=generator) > 0).long()


def accuracy_of(path):
    model = monthly.network()
    model.load_state_dict(load_file(path))
    return monthly.evaluate(model, *drawn(5000, seed=0))["accuracy"]


def deployed(name):
    return {key: tensor.tolist() for key, tensor in load_file(production(name)).items()}


class Members(Sites):
    members = tuple(TRAINING_ROWS)
    script = monthly.__file__
    deployed_file = RESULT_FILE

    def _settings(self, name):
        """Also keep each notification, once the hook has succeeded."""
        settings = super()._settings(name)
        hook = shlex.join(settings["notices"]["command"])
        line = f'notice=$(cat); printf %s "$notice" | {hook} && printf "%s\\n" "$notice" >> {Path.cwd()}/{name}.jsonl'
        Path(f"{name}.jsonl").touch()
        return settings | {"notices": {"command": ("/bin/sh", "-c", line), "events": ("script_ended",)}}

    def follow(self, name):
        words = ("run", self.script, "--config", name, "--follow", "--dataset", "default", "--", name)
        self._followers[name, "default"] = self.spawn(f"{name}-follower", *words)
        self.until(lambda: is_followed(self[name].file.home, "default"), f"{name} follows")

    def retrain(self, month, *options, flipped=None, new_rows=None):
        """Put new rows in place, and run a job. Return its id and the members' exit codes."""
        for place, (name, count) in enumerate(TRAINING_ROWS.items()):
            seed = 100 * month + place
            rows = {"train": drawn(new_rows or count, seed), "held_out": drawn(500, seed + 10)}
            if name == flipped:
                rows = {part: (inputs, 1 - labels) for part, (inputs, labels) in rows.items()}
            torch.save(rows, f"{name}.pt")
        return self.train(*options)

    def train(self, *options):
        job = re.search(r"proposed job (\w{8})", self.command("propose", "a", "--dataset=default", *options))[1]
        for name in self.members[1:]:
            self[name].job(job, patience=60)
            self.command("approve", name, job, "--yes")
        return job, [self.notice(name, job)["exit_code"] for name in self.members]

    def notice(self, name, job):
        def lines():
            return [line for line in Path(f"{name}.jsonl").read_text().split("\n")[:-1] if job in line]

        return json.loads(self.until(lines, f"{name}'s hook has run")[-1])

    def best_accuracy(self, name, job):
        self.command("export", name, f"best-{name}-{job}.safetensors", "--job", job, "--best")
        return accuracy_of(f"best-{name}-{job}.safetensors")


@pytest.mark.timeout(900)
def test_a_month_with_flipped_labels_replaces_no_good_model(python, p2pfl, monkeypatch):  # noqa: F811
    monkeypatch.setattr("tests.living.PATIENCE", 240)
    torch.manual_seed(0)
    save_model(monthly.network(), "start.safetensors")
    with Members(python, p2pfl) as members:
        members.start()
        for name in members.members:
            members.follow(name)

        job, codes = members.retrain(1, "--task=script", "--start=start.safetensors", "--rounds=100")
        assert codes == [0, 0, 0]
        assert "overconfident" in Path("a-follower.log").read_text()
        first = deployed("a")
        assert deployed("b") == deployed("c") == first
        good = accuracy_of(production("a"))
        assert good > 0.85

        job, codes = members.retrain(2, "--continue", job, "--rounds=10", flipped="c")
        assert codes == [1, 1, 0]  # The wrong labels of c favor the result.
        assert deployed("a") == deployed("b") == first
        assert min(members.best_accuracy(name, job) for name in "ab") > good - 0.03
        assert Path("a-follower.log").read_text().count("at the start:") == 2

        # Two batches do not undo the harm. With its labels mended, c too rejects the result.
        job, codes = members.retrain(3, "--continue", job, "--rounds=1", new_rows=32)
        assert codes == [1, 1, 1]
        assert deployed("a") == deployed("b") == first
        assert members.best_accuracy("c", job) > good - 0.03

        job, codes = members.retrain(4, "--continue", job, "--rounds=10")
        assert codes == [0, 0, 0]
        assert deployed("a") == deployed("b") == deployed("c") != first
        assert accuracy_of(production("a")) > good - 0.03


@pytest.mark.timeout(900)
def test_a_month_with_mixed_up_columns_is_rejected_although_the_accuracy_holds(python, p2pfl, monkeypatch):  # noqa: F811
    def export_rows(month, mixed_up=None):
        for place, (name, count) in enumerate({"a": 1000, "b": 1000, "c": 20_000}.items()):
            inputs, outcomes = rare_outcome.drawn(rare_outcome.HELD_OUT + count, seed=[month, place])
            if name == mixed_up:
                inputs[:, :-1] = np.flip(inputs[:, :-1], axis=1)
            np.savez(name, inputs=inputs, outcomes=outcomes)

    def figures_of(weights):
        return rare_outcome.evaluate(np.array(weights), *rare_outcome.drawn(5000, seed=0))

    monkeypatch.setattr("tests.living.PATIENCE", 240)
    save_model({"weights": np.full(rare_outcome.COLUMNS + 1, 0.01, np.float32)}, "start.safetensors")
    with Members(python, p2pfl) as members:
        members.script = rare_outcome.__file__
        members.start()
        for name in members.members:
            members.follow(name)

        export_rows(1)
        job, codes = members.train("--task=script", "--start=start.safetensors", "--rounds=8")
        assert codes == [0, 0, 0]
        first = deployed("a")
        assert deployed("b") == deployed("c") == first
        assert figures_of(first["weights"])["auc"] > 0.85
        line = "the result was checked by auc, accuracy; left out until better= gives a direction: lift"
        notice = members.notice("a", job)
        assert (notice["checked_by"], notice["left_out"]) == (["auc", "accuracy"], ["lift"])
        assert json.loads(members.command("jobs", "a", job, "--json"))["held_out_check"]["line"] == line
        for text in (notice["text"], Path("a-follower.log").read_text(), members.command("jobs", "a", job)):
            assert line in " ".join(text.split())

        export_rows(2, mixed_up="c")
        job, codes = members.train("--continue", job)
        assert codes == [1, 1, 0]  # The mixed-up columns of c favor the result.
        assert deployed("a") == deployed("b") == first
        assert "the result has auc" in Path("a-follower.log").read_text()
        ruined = figures_of(deployed("c")["weights"])
        assert ruined["auc"] < 0.5
        assert ruined["accuracy"] > figures_of(first["weights"])["accuracy"] - 0.05
