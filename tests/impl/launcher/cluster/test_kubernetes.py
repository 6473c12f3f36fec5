"""examples/kubernetes.yaml fits Kubernetes' schema, and its command places each pod."""

import pytest
from click.testing import CliRunner

from coxless.cli import main, placement_options
from coxless.launcher.node import Node
from coxless.launcher.supervisor import Supervisor
from coxless.protocol.variables import AUTH_TOKEN
from tests.project.docs.test_code_blocks import ROOT

schema = pytest.importorskip("kubernetes_validate", reason="kubernetes-validate is not installed")
yaml = pytest.importorskip("yaml", reason="PyYAML is not installed")

MANIFEST = (ROOT / "examples/kubernetes.yaml").read_text(encoding="utf-8")


def validate(text: str) -> None:
    schema.validate(yaml.safe_load(text), schema.latest_version(), strict=True)


@pytest.mark.slow
def test_the_manifest_fits_the_schema() -> None:
    validate(MANIFEST)


@pytest.mark.slow
@pytest.mark.parametrize("field", ["completionMode", "backoffLimitPerIndex", "secretKeyRef", "medium"])
def test_the_schema_rejects_a_misspelt_field(field: str) -> None:
    with pytest.raises(schema.ValidationError, match=f"{field}s"):
        validate(MANIFEST.replace(field, f"{field}s"))


@pytest.mark.slow
def test_the_pods_run_all_ranks_and_each_once(monkeypatch: pytest.MonkeyPatch, tmp_path) -> None:
    spec = yaml.safe_load(MANIFEST)["spec"]
    (container,) = spec["template"]["spec"]["containers"]
    program, *words = (word.replace("=/", f"={tmp_path}/") for word in container["command"])
    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").touch()
    ranks: list[tuple[int, int]] = []
    monkeypatch.setattr(placement_options, "_count", {"gpu": container["resources"]["limits"]["nvidia.com/gpu"]}.get)
    monkeypatch.setattr(Supervisor, "run", lambda self, **_: ranks.extend((r, self.world_size) for r in self._ranks))
    monkeypatch.setattr(Node, "arrive", lambda self: self._rendezvous.node)
    for index in range(spec["completions"]):
        done = CliRunner().invoke(main, words, env={"JOB_COMPLETION_INDEX": str(index), "COXLESS_STORE": "etcd://e/r"})
        assert done.exit_code == 0, done.output
    assert (program, spec["parallelism"]) == ("coxless", spec["completions"])
    assert ranks == [(rank, 16) for rank in range(16)]


def test_the_pods_take_their_token_from_a_secret() -> None:
    (container,) = yaml.safe_load(MANIFEST)["spec"]["template"]["spec"]["containers"]
    assert AUTH_TOKEN in [each["name"] for each in container["env"] if "secretKeyRef" in each.get("valueFrom", {})]


def test_the_pods_request_memory() -> None:
    (container,) = yaml.safe_load(MANIFEST)["spec"]["template"]["spec"]["containers"]
    assert "memory" in container["resources"]["requests"]


def test_a_stopped_pod_has_the_time_to_write_a_checkpoint_that_outlives_it() -> None:
    pod = yaml.safe_load(MANIFEST)["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    flags = dict(word.split("=") for word in container["command"] if "=" in word)
    assert float(flags["--grace"]) < pod["terminationGracePeriodSeconds"]
    (mount,) = (each for each in container["volumeMounts"] if flags["--checkpoint"].startswith(each["mountPath"]))
    assert mount["name"] in [each["name"] for each in pod["volumes"] if "persistentVolumeClaim" in each]


def test_a_pod_on_a_dead_node_is_replaced_long_before_the_others_give_up() -> None:
    spec = yaml.safe_load(MANIFEST)["spec"]
    # Such a pod stays in termination for ever. A failure policy would make its replacement wait for its end.
    assert "podFailurePolicy" not in spec and spec["podReplacementPolicy"] == "TerminatingOrFailed"
    waits = {each["key"]: each["tolerationSeconds"] for each in spec["template"]["spec"]["tolerations"]}
    assert max(waits[f"node.kubernetes.io/{taint}"] for taint in ("unreachable", "not-ready")) <= 60
