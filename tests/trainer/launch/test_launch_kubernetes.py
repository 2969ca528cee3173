"""The files for Kubernetes: their schema, and what their rules make of a pod that ends. No cluster runs them here."""

import types

import kubernetes_validate
import pytest
from jax._src.clusters import k8s_cluster

from tests.cases import where_installed
from tests.trainer.launchers import (
    load_manifests,
    read_container_environment,
)

JOBSETS = ["jobset.yaml", "jobset_tpu.yaml"]
JOBS = ["indexed_job.yaml", *JOBSETS]


def job_of(name):
    """The specification of the file's Job, or of the Jobs of its JobSet."""
    spec = load_manifests(name)[-1]["spec"]
    if name not in JOBSETS:
        return spec
    [replicated] = spec["replicatedJobs"]
    return replicated["template"]["spec"]


def objects(name):
    """What Kubernetes itself gets. JobSet is an extension, which the schemas do not have; it makes Jobs."""
    if name not in JOBSETS:
        return load_manifests(name)
    return [{"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "made"}, "spec": job_of(name)}]


@pytest.mark.tools
@pytest.mark.parametrize("name", where_installed([*JOBS, "islands.yaml"]))
def test_the_files_follow_the_schema_of_kubernetes(name):
    version = kubernetes_validate.utils.latest_version()
    for document in objects(name):
        kubernetes_validate.validate(document, version, strict=True)
    document["spec"]["template"]["spec"]["terminationGracePeriod"] = 150
    with pytest.raises(kubernetes_validate.ValidationError, match="terminationGracePeriod"):
        kubernetes_validate.validate(document, version, strict=True)


def action_for(name, code=None, condition=None):
    """What the Job's podFailurePolicy says about a pod that has failed. The first rule that matches counts."""
    job = job_of(name)
    [container] = job["template"]["spec"]["containers"]
    for rule in job["podFailurePolicy"]["rules"]:
        codes = rule.get("onExitCodes")
        if codes and code in codes["values"]:
            assert codes == {"containerName": container["name"], "operator": "In", "values": sorted(codes["values"])}
            return rule["action"]
        if {"type": condition, "status": "True"} in rule.get("onPodConditions", []):
            return rule["action"]
    return "Count"


def action_of_the_set(name, code=None, condition=None):
    """What a JobSet does after that. A failure that matches no rule counts against maxRestarts."""
    reason = {"FailJob": "PodFailurePolicy", "Count": "BackoffLimitExceeded"}[action_for(name, code, condition)]
    for rule in load_manifests(name)[-1]["spec"]["failurePolicy"]["rules"]:
        if reason in rule["onJobFailureReasons"]:
            return rule["action"]
    return "RestartJobSet"


@pytest.mark.parametrize("name", JOBSETS)
@pytest.mark.parametrize(
    ("code", "condition"),
    [(75, None), (75, "DisruptionTarget"), (137, "DisruptionTarget"), (None, "DisruptionTarget")],
    ids=["a peer was preempted", "preempted", "a late save", "a lost node"],
)
def test_a_jobset_starts_again_uncounted_after_a_disruption(name, code, condition):
    assert action_of_the_set(name, code, condition) == "RestartJobSetAndIgnoreMaxRestarts"


@pytest.mark.parametrize("name", JOBSETS)
def test_a_jobset_survives_the_error_of_a_lost_nodes_peer_but_not_an_error_that_recurs(name):
    assert {action_of_the_set(name, code) for code in (1, 134, 137)} == {"RestartJobSet"}
    assert 0 < load_manifests(name)[-1]["spec"]["failurePolicy"]["maxRestarts"] <= 10


def test_a_plain_job_replaces_preempted_pods_and_fails_after_any_error():
    assert action_for("indexed_job.yaml", 75) == "Ignore"
    assert {action_for("indexed_job.yaml", code) for code in (1, 134, 137)} == {"Count"}  # against a limit of 0


@pytest.mark.parametrize("name", where_installed([*JOBS, "islands.yaml"]))
def test_kubernetes_tells_python_itself_and_gives_it_time(name):
    pod = job_of(name)["template"]["spec"]
    assert pod["terminationGracePeriodSeconds"] >= 120
    assert "\nexec python " in pod["containers"][0]["args"][0]  # else the shell would get SIGTERM, and not pass it on


@pytest.mark.parametrize("name", JOBS)
def test_jobs_run_all_their_pods_at_once_and_are_found_where_jax_would_look(name, monkeypatch):
    *others, last = load_manifests(name)
    replicated = last["spec"].get("replicatedJobs", [{"name": "", "replicas": 1, "template": last}])
    [job] = replicated
    spec = job["template"]["spec"]
    pod = spec["template"]["spec"]
    [container] = pod["containers"]
    env = read_container_environment(container)
    assert container["image"] == "an/image"
    assert (spec["completionMode"], spec["backoffLimit"], pod["restartPolicy"]) == ("Indexed", 0, "Never")
    assert spec["completions"] == spec["parallelism"]
    if "google.com/tpu" in container["resources"]["limits"]:
        x, y = map(int, pod["nodeSelector"]["cloud.google.com/gke-tpu-topology"].split("x"))
        assert spec["completions"] * container["resources"]["limits"]["google.com/tpu"] == x * y
        return
    assert int(env["NUM_PROCESSES"]) == job["replicas"] * spec["completions"]
    if last["kind"] == "Job":
        [service] = others
        assert service["spec"]["clusterIP"] == "None"
        assert service["spec"]["selector"] == {"job-name": last["metadata"]["name"]}
        assert service["metadata"]["name"] == pod["subdomain"]
        name, labels = last["metadata"]["name"], {}
    else:  # a JobSet is its own service, and names its jobs
        assert not others
        name = f"{last['metadata']['name']}-{job['name']}-0"
        labels = {"jobset.sigs.k8s.io/jobset-name": last["metadata"]["name"]}
    meta = types.SimpleNamespace(metadata=types.SimpleNamespace(name=name, labels=labels))
    cluster = k8s_cluster.K8sCluster
    monkeypatch.setattr(cluster, "_controller", lambda: types.SimpleNamespace(kind="Job"))
    monkeypatch.setattr(cluster, "_job", lambda: meta)
    monkeypatch.setattr(
        cluster, "_pod", lambda: types.SimpleNamespace(spec=types.SimpleNamespace(subdomain=pod.get("subdomain")))
    )
    address = cluster.get_coordinator_address(timeout_secs=None, override_coordinator_port="8476")
    assert f"--coordinator={address} " in container["args"][0]
