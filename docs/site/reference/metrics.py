"""The page of metrics, from their descriptions in the code. Those are also the help texts at `/metrics`."""

import re
import textwrap
from dataclasses import dataclass

from . import markdown
from .sources import SourceError, Sources

PAGE = "docs/reference/metrics.md"
# The metrics of the process bypass the recorder, and so have no `describe_` call.
PROCESS_SOURCE = "crates/server/src/telemetry/process.rs"
# Their code does not run in a node.
OTHER_PROGRAMS = ("crates/clients/", "crates/tools/")

STRING = r'"(?P<text>(?:[^"\\]|\\\n)+)"'
DESCRIPTION = re.compile(rf'describe_(?P<kind>\w+)!\(\s*"(?P<name>\w+)",\s*(?:[\w:]*Unit::\w+,\s*)?{STRING},?\s*\)')
PROCESS_DESCRIPTION = re.compile(rf'\badd\(\s*"(?P<name>\w+)",\s*{STRING},')
USE = re.compile(r'\b(?:counter|gauge|histogram)!\(\s*"(\w+)"')

# A metric belongs to the first topic whose pattern matches the beginning of its name, without `cirrus_`.
TOPICS = {
    "Health and version": "health_|build_|feature_|node_slow|clock_|quarantine_|evaluator_panics|logging_",
    "Requests and latency": "requests?_|slow_requests|share_|streamed_|scan_|expired_|redis_",
    "Connections": "connections|answers_",
    "Procedures": "calls?_|procedures?_",
    "Timers, messages and schedules": "timers?_|messages?_|schedule_",
    "SQL": "sql_",
    "Transactions across shards": "transactions?_|locks?|oldest_lock",
    "Watches and live queries": "watcher|live_query",
    "Shards and replication": "shard_|replicas?_|group_|moves_|splits_|early_elections|vote_|followers_|snapshots?_|read_index",
    "Write path": "batch_|commit_|evaluate_|commands?_|proposals_",
    "Disk and storage": "disk_|log_|state_|scrub_",
    "Backups": "archive_|backup_|restore_",
    "Security": "denied_|handshake_|audit_|certificate_",
    "CPU, memory and open files": "process_|processor_|memory_",
}


@dataclass(frozen=True)
class Metric:
    name: str
    type: str
    description: str


def metric(match: re.Match, kind: str) -> Metric:
    """The recorder gives buckets only to times, and exports other distributions as summaries."""
    is_summary = kind == "histogram" and not match["name"].endswith("_seconds")
    return Metric(match["name"], "summary" if is_summary else kind, re.sub(r"\\\n\s*", "", match["text"]))


def node_code(sources: Sources) -> dict[str, str]:
    """Returns the Rust files of a node, by their paths."""
    paths = (path.relative_to(sources.root).as_posix() for path in sources.root.glob("crates/**/src/**/*.rs"))
    return {path: sources.read(path) for path in sorted(paths) if not path.startswith(OTHER_PROGRAMS)}


def described_in(path: str, code: str) -> list[Metric]:
    metrics = [metric(match, match["kind"]) for match in DESCRIPTION.finditer(code)]
    if len(metrics) != len(re.findall(r"describe_(?:counter|gauge|histogram)!", code)):
        raise SourceError(f"{path}: cannot parse a metric's description. Its name and text must be plain string literals")
    return metrics


def process_metrics(code: str) -> list[Metric]:
    matches = list(PROCESS_DESCRIPTION.finditer(code))
    if not matches or len(matches) != len(re.findall(r"\badd\(", code)):
        raise SourceError(f"{PROCESS_SOURCE}: cannot parse the calls of `add`")
    return [metric(match, "counter" if match["name"].endswith("_total") else "gauge") for match in matches]


def check_complete(metrics: list[Metric], code: dict[str, str], exported: str) -> None:
    """Fails if the code uses a metric without a description, or if a node exports one, or gives it another type."""
    types = {metric.name: metric.type for metric in metrics}
    if len(types) != len(metrics):
        raise SourceError("a metric is described twice")
    for path, text in code.items():
        for name in USE.findall(text):
            if name not in types:
                raise SourceError(f"{path}: the metric {name} has no description")
    for name, exported_type in re.findall(r"^# TYPE (\w+) (\w+)$", exported, re.MULTILINE):
        if types.get(name) != exported_type:
            raise SourceError(f"a node exports the {exported_type} {name}, which is not described as such")


def topic_of(metric: Metric) -> str:
    for topic, pattern in TOPICS.items():
        if re.match(pattern, metric.name.removeprefix("cirrus_")):
            return topic
    raise SourceError(f"the metric {metric.name} has no topic: add it to TOPICS in metrics.py")


def entry(metric: Metric) -> str:
    text = f"{markdown.sentence(metric.description)} Type: {metric.type}."
    return markdown.join([markdown.heading(3, metric.name), textwrap.fill(text, 140, break_on_hyphens=False)])


def pages(sources: Sources) -> dict[str, str]:
    code = node_code(sources)
    metrics = [metric for path, text in code.items() for metric in described_in(path, text)]
    metrics += process_metrics(sources.read(PROCESS_SOURCE))
    check_complete(metrics, code, sources.node().get("/metrics"))

    metrics.sort(key=lambda metric: metric.name)
    parts = []
    for topic in TOPICS:
        parts.append(markdown.heading(2, topic))
        parts.extend(entry(metric) for metric in metrics if topic_of(metric) == topic)
    return {PAGE: markdown.join(parts)}
