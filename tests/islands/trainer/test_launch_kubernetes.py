"""islands.yaml: what its rules make of a pod that ends. No cluster runs it here."""

import os
import subprocess

from tests.trainer.launch.test_launch_kubernetes import action_for
from tests.trainer.launchers import (
    extract_train_arguments,
    island_job,
    kubernetes_island,
    load_manifests,
    make_stub,
    parse_flag_values,
)


def test_kubernetes_replaces_an_island_alone_and_gives_up_none_for_another():
    budget, job = load_manifests("islands.yaml")
    spec = job["spec"]
    pod = spec["template"]["spec"]
    assert (spec["completionMode"], pod["restartPolicy"]) == ("Indexed", "Never")  # podFailurePolicy requires this
    assert "backoffLimit" not in spec  # it would count all pods together
    assert spec["backoffLimitPerIndex"] > 0
    assert action_for("islands.yaml", 75) == action_for("islands.yaml", 137, "DisruptionTarget") == "Ignore"
    assert action_for("islands.yaml", 1) == "FailIndex"
    assert action_for("islands.yaml", 137) == "Count"
    assert budget["spec"]["selector"]["matchLabels"] == {"job-name": job["metadata"]["name"]}
    assert 0 < budget["spec"]["minAvailable"] < spec["completions"] == spec["parallelism"]


def test_an_island_requests_cores_and_memory_so_that_it_is_not_evicted_first():
    [container] = island_job()["template"]["spec"]["containers"]
    assert container["resources"]["requests"].keys() == {"cpu", "memory"}


def test_a_pod_is_ready_that_has_made_a_step_and_has_its_keys_from_a_secret(tmp_path):
    pod = island_job()["template"]["spec"]
    [container] = pod["containers"]
    [(name, args, _)] = kubernetes_island(make_stub(tmp_path))
    found = parse_flag_values(extract_train_arguments([name, *args], "island"))
    mounted = {mount["mountPath"]: mount["name"] for mount in container["volumeMounts"]}
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    assert volumes[mounted[found["keys"]]]["secret"]["secretName"] == "islands"
    bash, option, probe = container["readinessProbe"]["exec"]["command"]
    assert found["step_log"] in probe
    here = probe.replace(found["step_log"], str(tmp_path / "steps"))
    assert subprocess.run([bash, option, here], capture_output=True).returncode == 1
    (tmp_path / "steps").write_text("a step\n")
    assert subprocess.run([bash, option, here], capture_output=True).returncode == 0
    os.utime(tmp_path / "steps", (0, 0))
    assert subprocess.run([bash, option, here], capture_output=True).returncode == 1
