"""The page of all settings: those of a node, from `cirrus config`, and those of the whole cluster."""

from __future__ import annotations

import re
from dataclasses import dataclass, field

from . import markdown, prose
from .cli_help import read_command
from .sources import SourceError, Sources

CLUSTER_SETTINGS_FILE = "crates/base/proto/src/settings.rs"
SHARED_SETTINGS_FILE = "crates/server/src/config/shared.rs"

# `cirrus config` prints paragraphs that consist of a comment, and then a setting or the name of a section.
CONFIG_PARAGRAPH = re.compile(
    r"(?P<comment>(# .*\n)*)(\[(?P<section>\w+)\]|#(?P<key>\w+) = (?P<value>.+?)(?P<example>  # an example)?)",
)
# In the comment of an enum, each possible value begins a line.
POSSIBLE_VALUE = re.compile(r'^("\w+"):', re.MULTILINE)
CLUSTER_DEFINITION = re.compile(r'(?P<comment>(^///.*\n)*)^(pub )?const \w+: Definition = Definition \{\n +name: "(?P<name>[\w.]+)"', re.MULTILINE)
CLUSTER_ROW = re.compile(r"(?P<name>[\w.]+)  +(\d+|per node)  +(?P<default>\d+|per node)  +(?P<least>\d+)-(?P<most>\d+)  +.+")

# Every other flag of `cirrus serve` is named after its setting, as --tls-dir is after `tls.dir`.
IRREGULAR_FLAGS = {"encryption.key_dir": "--key-dir"}
FLAGS_WITHOUT_SETTING = {"--auto-tls", "--check", "--config"}


@dataclass(frozen=True)
class Setting:
    # Empty for the settings above the first section.
    section: str
    key: str
    description: str
    # In TOML.
    value: str
    # Whether `value` is only an example, because there is no default.
    is_example: bool

    @property
    def name(self) -> str:
        return f"{self.section}.{self.key}" if self.section else self.key

    @property
    def variable(self) -> str:
        return "CIRRUS_" + self.name.replace(".", "_").upper()

    @property
    def possible_flag(self) -> str:
        return IRREGULAR_FLAGS.get(self.name, "--" + re.sub(r"[._]", "-", self.name))


@dataclass
class Section:
    name: str
    description: str
    settings: list[Setting] = field(default_factory=list)


@dataclass(frozen=True)
class ClusterSetting:
    name: str
    description: str
    # None: each node chooses its own value.
    default: int | None
    least: int
    most: int


def pages(sources: Sources) -> dict[str, str]:
    sections = read_sections(sources)
    settings = [setting for section in sections for setting in section.settings]
    flags = read_flags(sources, settings)
    shared = read_shared_names(sources, settings)

    parts = []
    for section in sections:
        title = f"The section {markdown.code(f'[{section.name}]')}" if section.name else "General settings of a node"
        parts += [markdown.heading(2, title), prose.render(section.description)]
        parts += [render_setting(setting, flags, shared) for setting in section.settings]
    parts.append(markdown.heading(2, "Cluster settings"))
    parts.append("Change these settings with `cirrus cluster settings set NAME VALUE`. A change applies to all nodes, and needs no restart.")
    parts += map(render_cluster_setting, read_cluster_settings(sources))
    return {"docs/reference/settings.md": markdown.join(parts)}


def read_sections(sources: Sources) -> list[Section]:
    # The first paragraph explains the file.
    _head, *paragraphs = re.split(r"\n\n+", sources.run("config").strip())
    sections = [Section("", "In the configuration file, these settings go above the first section.")]
    for paragraph in paragraphs:
        match = CONFIG_PARAGRAPH.fullmatch(paragraph)
        if not match:
            raise SourceError(f"`cirrus config` prints a paragraph that is not understood:\n{paragraph}")
        description = re.sub(r"^# ", "", match["comment"], flags=re.MULTILINE)
        if not description:
            raise SourceError(f"`cirrus config` prints no description for {paragraph}")

        if match["section"]:
            sections.append(Section(match["section"], description))
        else:
            section = sections[-1]
            section.settings.append(Setting(section.name, match["key"], description, match["value"], bool(match["example"])))
    return sections


def read_flags(sources: Sources, settings: list[Setting]) -> set[str]:
    """Returns the flags of `cirrus serve` that stand for a setting."""
    flags = {re.search(r"--[\w-]+", option.name)[0] for option in read_command(sources, ["serve"]).options} - FLAGS_WITHOUT_SETTING
    unknown = flags - {setting.possible_flag for setting in settings}
    if unknown:
        raise SourceError(f"no setting has the name of {', '.join(sorted(unknown))}; see IRREGULAR_FLAGS in {__file__}")
    return flags


def read_shared_names(sources: Sources, settings: list[Setting]) -> set[str]:
    """Returns the names of the settings that should be the same on all nodes."""
    table = sources.read(SHARED_SETTINGS_FILE).partition("named! {")[2]
    names = {f"{section}.{key}" for section, keys in re.findall(r"(\w+): ([\w\s]+);", table) for key in keys.split()}
    if not names or not names <= {setting.name for setting in settings}:
        raise SourceError(f"the table `named!` in {SHARED_SETTINGS_FILE} is not understood")
    return names


def read_cluster_settings(sources: Sources) -> list[ClusterSetting]:
    """Takes the numbers from the program, which has evaluated them, and the descriptions from the doc comments."""
    comments = {match["name"]: match["comment"] for match in CLUSTER_DEFINITION.finditer(sources.read(CLUSTER_SETTINGS_FILE))}
    _version, _header, *rows = sources.run("cluster", "settings", "--endpoints", sources.node().grpc_address).splitlines()
    settings = []
    for row in rows:
        match = CLUSTER_ROW.fullmatch(row)
        if not match:
            raise SourceError(f"`cirrus cluster settings` prints a row that is not understood: {row}")
        if not comments.get(match["name"]):
            raise SourceError(f"{match['name']} has no doc comment in {CLUSTER_SETTINGS_FILE}")
        description = re.sub(r"^///", "", comments[match["name"]], flags=re.MULTILINE)
        default = int(match["default"]) if match["default"].isdigit() else None
        settings.append(ClusterSetting(match["name"], description, default, int(match["least"]), int(match["most"])))
    return settings


def render_setting(setting: Setting, flags: set[str], shared: set[str]) -> str:
    facts = [
        f"{'Example' if setting.is_example else 'Default'}: {markdown.code(f'{setting.key} = {setting.value}')}",
        f"Environment variable: {markdown.code(setting.variable)}",
    ]
    if setting.possible_flag in flags:
        facts.append(f"Flag: {markdown.code(setting.possible_flag)}")
    if setting.name in shared:
        facts.append("Use the same value on all nodes.")
    return render_entry(setting.name, POSSIBLE_VALUE.sub(r"\n`\1`:", setting.description), facts)


def render_cluster_setting(setting: ClusterSetting) -> str:
    default = "each node chooses its own value" if setting.default is None else f"{setting.default:,}"
    facts = [f"Default: {default}", f"Range: {setting.least:,} to {setting.most:,}"]
    # Some cluster settings have the name of a node's setting, and each heading needs its own anchor.
    return render_entry(f"{setting.name} (cluster setting)", setting.description, facts)


def render_entry(title: str, description: str, facts: list[str]) -> str:
    return markdown.join([markdown.heading(3, title), prose.render(description), "\n".join(f"- {fact}" for fact in facts)])
