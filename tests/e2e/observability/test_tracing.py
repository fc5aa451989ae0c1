"""OTLP export into rotel, a real collector, which forwards to the test."""

import contextlib
import gzip
import importlib.util
import json
import random
import socket
from pathlib import Path

import pytest
from opentelemetry.proto.collector.metrics.v1.metrics_service_pb2 import ExportMetricsServiceRequest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from harness.cluster import Cluster, wait_for
from harness.daemons import daemon
from harness.logins import caller
from harness.ports import free_ports
from harness.probes import leader_of
from harness.receiver import receiver
from harness.remotes import object_store

ROTEL = Path(importlib.util.find_spec("rotel").origin).with_name("rotel-agent")
TRACE, PARENT = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
QUICK = {"OTEL_BSP_SCHEDULE_DELAY": "100", "OTEL_METRIC_EXPORT_INTERVAL": "300"}


@contextlib.contextmanager
def collector(directory):
    grpc, http = free_ports(2)
    with receiver() as sink:
        command = [ROTEL, "start", f"--otlp-grpc-endpoint=127.0.0.1:{grpc}", f"--otlp-http-endpoint=127.0.0.1:{http}"]
        command += [f"--otlp-exporter-endpoint={sink.url}", "--otlp-exporter-protocol=http"]
        with daemon(directory / "rotel.log", ("127.0.0.1", http), *command) as rotel:
            yield sink, f"http://127.0.0.1:{grpc}", f"http://127.0.0.1:{http}"
            rotel.kill()


def received(sink, signal):
    """Each span or metric with the attributes of its resource."""
    request, name = {
        "traces": (ExportTraceServiceRequest, "spans"),
        "metrics": (ExportMetricsServiceRequest, "metrics"),
    }[signal]
    return [
        ({one.key: one.value.string_value for one in group.resource.attributes}, item)
        for post in sink.accepted()
        if post.path == f"/v1/{signal}"
        for group in getattr(request.FromString(gzip.decompress(post.body)), f"resource_{name}")
        for scope in getattr(group, f"scope_{name}")
        for item in getattr(scope, name)
    ]


def test_a_push_is_one_trace_on_three_nodes(tmp_path, stable_leader):
    settings = '[telemetry]\nformat = "json"\nlevel = "info,node=debug"\ntrace_sample_ratio = 0\n'
    with collector(tmp_path) as (sink, grpc, http), Cluster(settings=settings, start=False) as cluster:
        # Each node is configured in another way.
        ways = [
            {"ARGOSY__TELEMETRY__OTLP_ENDPOINT": http},
            {"OTEL_EXPORTER_OTLP_ENDPOINT": grpc, "OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"},
            {"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": f"{http}/v1/traces", "OTEL_SERVICE_NAME": "edge"},
        ]
        for node, way in zip(cluster.nodes, ways, strict=True):
            node.environment = {**QUICK, **way}
        cluster.start()
        leader = leader_of(cluster.nodes).id
        node = next(node for node in cluster.nodes if node.id != leader)
        node.registry().image("unsampled", "v1")
        registry = caller(None, node)
        registry.client.extra = [("traceparent", f"00-{TRACE}-{PARENT}-01")]
        registry.push_blob("app", random.randbytes(2 << 20))
        registry.image("app", "v1")

        def nodes_of(name):
            return {int(node["service.instance.id"]) for node, span in received(sink, "traces") if name in span.name}

        def is_whole():
            spans = [span for _, span in received(sink, "traces")]
            known = {span.span_id.hex() for span in spans} | {PARENT}
            applied = [span for span in spans if span.name == "raft.apply"]
            proposed = [span for span in spans if span.name == "raft.propose"]
            is_linked = all(span.parent_span_id.hex() in known for span in spans)
            return nodes_of("manifest_put") and is_linked and len(applied) == 3 * len(proposed)

        wait_for(is_whole, "every span has its parent", 30)
        assert {span.trace_id.hex() for _, span in received(sink, "traces")} == {TRACE}
        assert (nodes_of("manifest_put"), nodes_of("Raft/Forward")) == ({node.id}, {leader})
        assert nodes_of("raft.apply") == {1, 2, 3}
        assert nodes_of("BlobService/") - {node.id}
        assert {node["service.name"] for node, _ in received(sink, "traces")} == {"argosy", "edge"}
        for one in (node, cluster.nodes[leader - 1]):
            lines = [json.loads(line) for line in one.log.read_text().splitlines() if TRACE in line]
            assert any(line["span"]["trace_id"] == TRACE for line in lines)

        def latest(name):
            return {node["service.instance.id"]: one for node, one in received(sink, "metrics") if one.name == name}

        def has_counted():
            gauges = latest("argosy_metadata_repositories")
            return {node: one.gauge.data_points[0].as_double for node, one in gauges.items()} == {"1": 2, "2": 2}

        wait_for(has_counted, "metrics of the two nodes that export them", 30)
        assert latest("argosy_storage_fsync_duration_seconds")["2"].histogram.data_points[0].count
        assert latest("argosy_http_requests_total")["1"].sum.is_monotonic


def test_a_collector_that_never_responds_costs_no_request():
    with socket.create_server(("127.0.0.1", 0)) as silent, Cluster(2, start=False) as cluster:
        for node, protocol in zip(cluster.nodes, ("grpc", "http/protobuf"), strict=True):
            node.environment = {
                **QUICK,
                "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{silent.getsockname()[1]}",
                "OTEL_EXPORTER_OTLP_PROTOCOL": protocol,
                # An export that blocked a request would outlast the client, and the queue overflows.
                "OTEL_EXPORTER_OTLP_TIMEOUT": "3600000",
                "OTEL_BSP_MAX_QUEUE_SIZE": "8",
            }
        cluster.start()
        registry = cluster.registry()
        image = registry.image("app", "v1")
        assert all(registry.manifest("app", "v1").body == image.body for _ in range(100))
        assert cluster.nodes[0].stop() == 0


@pytest.mark.full
def test_requests_to_the_bucket_are_spans_of_their_push(tmp_path):
    def traces():
        return {span.trace_id.hex() for _, span in received(sink, "traces") if span.name == "bucket.put"}

    with (
        collector(tmp_path) as (sink, _, http),
        object_store(tmp_path, "moto") as store,
        Cluster(1, store.settings(), start=False) as cluster,
    ):
        cluster.nodes[0].environment = {**QUICK, "ARGOSY__TELEMETRY__OTLP_ENDPOINT": http}
        cluster.start()
        registry = caller(None, cluster.nodes[0])
        registry.client.extra = [("traceparent", f"00-{TRACE}-{PARENT}-01")]
        registry.push_blob("app")
        wait_for(lambda: traces() == {TRACE}, "the span of the upload", 30)
