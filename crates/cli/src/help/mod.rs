//! What `--help` shows besides the arguments: the commands in groups, and examples.

use clap::builder::Styles;
use clap::error::ErrorKind;
use clap::{Command, CommandFactory as _, FromArgMatches as _, Parser as _};

use crate::arguments::Cli;

/// The commands by task, the everyday ones first.
const GROUPS: [(&str, &[&str]); 8] = [
    (
        "Keys",
        &[
            "get",
            "get-many",
            "put",
            "delete",
            "incr",
            "expire",
            "persist",
            "scan",
            "count",
            "watch",
            "list-users",
            "delete-user",
        ],
    ),
    (
        "Projects",
        &[
            "init", "deploy", "shadow", "promote", "releases", "rollback",
        ],
    ),
    (
        "Procedures and SQL",
        &["call", "eval", "backfill", "test", "logs", "proc", "sql"],
    ),
    (
        "Running a cluster",
        &[
            "dev",
            "serve",
            "status",
            "top",
            "jobs",
            "health",
            "cluster",
            "upgrade",
            "kubernetes",
            "bench",
        ],
    ),
    (
        "Backups, history and imports",
        &[
            "backup",
            "restore",
            "history",
            "restore-user",
            "fork-user",
            "export",
            "import",
        ],
    ),
    (
        "Security",
        &[
            "cert",
            "node",
            "role",
            "account",
            "token",
            "auth",
            "audit",
            "quota",
            "usage",
            "key",
            "erase-user",
        ],
    ),
    ("Repairs", &["debug", "doctor", "recover"]),
    ("This program", &["config", "completions", "version"]),
];

/// One example in each line, without the word `cirrus`. It belongs to the command that its first
/// words name.
const EXAMPLES: &str = include_str!("examples.txt");

/// The commands whose examples are the first that a newcomer sees.
const FIRST_STEPS: [&str; 3] = ["dev", "put", "get"];

/// Maximum number of a command's subcommands of which its help shows an example.
const SUBCOMMAND_EXAMPLES_MAX: usize = 3;

/// Parses the process's arguments, or prints the help or an error and exits.
pub(crate) fn parse() -> Cli {
    let error = match Cli::try_parse() {
        Ok(cli) => return cli,
        Err(error) => error,
    };
    let shows_help = matches!(
        error.kind(),
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
    );
    if !shows_help {
        error.exit();
    }

    // The groups and examples are only added when they are shown, so that other commands start
    // faster. Parsing the arguments again prints the help, now with them.
    let matches = with_groups(with_examples()).get_matches();
    Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit())
}

/// Returns the definition of the command line, with examples below each command.
pub(crate) fn with_examples() -> Command {
    add_examples(Cli::command(), &EXAMPLES.lines().collect::<Vec<_>>(), 0)
}

/// Adds examples to the help of a command, and of all commands below it. `examples` are those that
/// begin with its name, and `depth` is the number of words in that name.
fn add_examples(mut command: Command, examples: &[&str], depth: usize) -> Command {
    let subcommands: Vec<String> = command
        .get_subcommands()
        .map(|subcommand| subcommand.get_name().to_owned())
        .collect();
    for name in &subcommands {
        let its_examples = examples_of(name, examples, depth);
        command = command.mut_subcommand(name, |subcommand| {
            add_examples(subcommand, &its_examples, depth + 1)
        });
    }

    let shown = if depth == 0 {
        first_steps(examples)
    } else {
        choose_examples(examples, &subcommands, depth)
    };
    if shown.is_empty() {
        return command;
    }

    let mut after_help = match command.get_after_help() {
        Some(text) => format!("{text}\n\n"),
        None => String::new(),
    };
    after_help += &heading("Examples");
    for example in shown {
        after_help += &format!("\n  cirrus {example}");
    }
    command.after_help(after_help)
}

/// Returns the examples that have `name` as their word at index `depth`.
fn examples_of<'e>(name: &str, examples: &[&'e str], depth: usize) -> Vec<&'e str> {
    examples
        .iter()
        .copied()
        .filter(|example| example.split(' ').nth(depth) == Some(name))
        .collect()
}

/// Returns the examples for `cirrus --help` itself.
fn first_steps<'e>(examples: &[&'e str]) -> Vec<&'e str> {
    FIRST_STEPS
        .iter()
        .filter_map(|name| examples_of(name, examples, 0).first().copied())
        .collect()
}

/// Returns all examples of a command itself, and one for each of its first subcommands. `depth` is
/// the number of words in its name.
fn choose_examples<'e>(examples: &[&'e str], subcommands: &[String], depth: usize) -> Vec<&'e str> {
    let mut chosen = Vec::new();
    let mut covered_subcommands = Vec::new();
    for &example in examples {
        let next_word = example.split(' ').nth(depth).unwrap_or_default();
        let is_of_subcommand = subcommands.iter().any(|name| name == next_word);
        if is_of_subcommand {
            let has_enough = covered_subcommands.len() >= SUBCOMMAND_EXAMPLES_MAX;
            if has_enough || covered_subcommands.contains(&next_word) {
                continue;
            }
            covered_subcommands.push(next_word);
        }
        chosen.push(example);
    }
    chosen
}

/// Replaces the flat list of commands. Clap has no groups of commands, so it lays each group out as
/// a list of its own.
fn with_groups(command: Command) -> Command {
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (title, names) in GROUPS {
        template += &format!("{}\n{}\n\n", heading(title), render_group(&command, names));
    }
    template += &heading("Global options");
    template += "\n{options}{after-help}\n\n";
    template += "`cirrus COMMAND --help` explains a command, with examples.";
    command.help_template(template)
}

/// Lays out the subcommands with these names as a list, with their descriptions.
fn render_group(command: &Command, names: &[&'static str]) -> String {
    let mut group = Command::new("group")
        .disable_help_subcommand(true)
        .help_template("{subcommands}");
    for &name in names {
        if let Some(about) = command.find_subcommand(name).and_then(Command::get_about) {
            group = group.subcommand(Command::new(name).about(about.clone()));
        }
    }

    // An entry without a text and with the longest name aligns all groups alike. Its line is
    // removed again.
    let width = command
        .get_subcommands()
        .map(|subcommand| subcommand.get_name().len())
        .max()
        .unwrap_or(0);
    let ruler = &"________________________________"[..width];
    group = group.subcommand(Command::new(ruler));

    let list = group.render_help().ansi().to_string();
    let lines: Vec<&str> = list.lines().filter(|line| !line.contains(ruler)).collect();
    lines.join("\n")
}

fn heading(title: &str) -> String {
    let style = *Styles::default().get_header();
    format!("{style}{title}:{style:#}")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Splits a line as a shell does, if it has only single quotes.
    fn words(line: &str) -> Vec<&str> {
        let parts = line.split('\'').enumerate();
        parts
            .flat_map(|(index, part)| {
                if index % 2 == 1 {
                    vec![part]
                } else {
                    part.split_whitespace().collect()
                }
            })
            .collect()
    }

    fn check_examples(command: &Command, path: &str) {
        let help = command
            .get_after_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        let examples: Vec<&str> = help
            .lines()
            .filter(|line| line.starts_with("  cirrus "))
            .collect();
        assert!(
            !examples.is_empty(),
            "`{path}` has no example in examples.txt"
        );
        for example in examples {
            assert!(
                example.trim().starts_with(path) && example.len() <= 80,
                "{path}: {example}"
            );
        }
        for child in command.get_subcommands() {
            if !child.is_hide_set() {
                check_examples(child, &format!("{path} {}", child.get_name()));
            }
        }
    }

    #[test]
    fn every_command_has_an_example_that_parses() {
        check_examples(&with_examples(), "cirrus");
        for example in EXAMPLES.lines() {
            let parsed = Cli::try_parse_from(["cirrus"].into_iter().chain(words(example)));
            assert!(parsed.is_ok(), "{example}: {}", parsed.unwrap_err());
        }
    }

    #[test]
    fn every_command_is_in_one_group_and_the_everyday_ones_come_first() {
        let command = Cli::command();
        let mut all: Vec<_> = command
            .get_subcommands()
            .filter(|child| !child.is_hide_set())
            .map(Command::get_name)
            .collect();
        let mut grouped: Vec<&str> = GROUPS
            .iter()
            .flat_map(|(_, names)| names.iter().copied())
            .collect();
        let help = with_groups(with_examples()).render_help().to_string();
        let listed: Vec<usize> = grouped
            .iter()
            .map(|name| help.find(&format!("\n  {name} ")).unwrap())
            .collect();
        assert!(grouped[0] == "get" && listed.is_sorted(), "{help}");
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(all, grouped);
    }
}
