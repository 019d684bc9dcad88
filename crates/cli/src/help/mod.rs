//! What `--help` shows besides the arguments: the commands in groups, and examples.

use clap::builder::Styles;
use clap::error::ErrorKind;
use clap::{Command, CommandFactory as _, FromArgMatches as _, Parser as _};

use crate::arguments::Cli;

/// The commands by task, the everyday ones first.
const GROUPS: [(&str, &[&str]); 7] = [
    ("Keys", &["get", "put", "delete", "incr", "scan", "watch"]),
    ("Procedures and SQL", &["proc", "sql"]),
    (
        "Running a cluster",
        &[
            "dev",
            "serve",
            "status",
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
    ("Repairs", &["doctor", "recover"]),
    ("This program", &["config", "completions", "version"]),
];

/// One example in each line, without the word `cirrus`. It belongs to the command that its first
/// words name.
const EXAMPLES: &str = include_str!("examples.txt");

/// The commands whose examples are the first that a newcomer sees.
const FIRST_STEPS: [&str; 3] = ["dev", "put", "get"];

/// Parses the process's arguments, or prints the help or an error and exits.
pub(crate) fn parse() -> Cli {
    // The groups and examples are only added when they are shown, so that other commands start
    // faster.
    Cli::try_parse().unwrap_or_else(|error| match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            Cli::from_arg_matches(&with_groups(with_examples()).get_matches())
                .unwrap_or_else(|error| error.exit())
        }
        _ => error.exit(),
    })
}

/// Returns the definition of the command line, with examples below each command.
pub(crate) fn with_examples() -> Command {
    add_examples(Cli::command(), &EXAMPLES.lines().collect::<Vec<_>>(), 0)
}

/// Gives a command its own examples, and one for each of its first subcommands. `depth` is the
/// number of words in its name.
fn add_examples(mut command: Command, examples: &[&str], depth: usize) -> Command {
    let names: Vec<String> = command
        .get_subcommands()
        .map(|child| child.get_name().to_owned())
        .collect();
    let of = |name: &str| -> Vec<&str> {
        examples
            .iter()
            .copied()
            .filter(|example| example.split(' ').nth(depth) == Some(name))
            .collect()
    };
    let mut shown = Vec::new();
    let mut children = Vec::new();
    for example in examples {
        match example
            .split(' ')
            .nth(depth)
            .filter(|word| names.iter().any(|name| name == word))
        {
            None => shown.push(*example),
            Some(child) if children.len() < 3 && !children.contains(&child) => {
                children.push(child);
                shown.push(*example);
            }
            Some(_) => {}
        }
    }
    if depth == 0 {
        shown = FIRST_STEPS
            .iter()
            .filter_map(|name| of(name).first().copied())
            .collect();
    }
    for name in &names {
        command = command.mut_subcommand(name, |child| add_examples(child, &of(name), depth + 1));
    }
    if shown.is_empty() {
        return command;
    }
    let earlier = command
        .get_after_help()
        .map(|text| format!("{text}\n\n"))
        .unwrap_or_default();
    let lines: String = shown
        .iter()
        .flat_map(|example| ["\n  cirrus ", *example])
        .collect();
    command.after_help(format!("{earlier}{}{lines}", heading("Examples")))
}

/// Replaces the flat list of commands. Clap has no groups of commands, so it lays each group out as
/// a list of its own.
fn with_groups(command: Command) -> Command {
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    let width = command
        .get_subcommands()
        .map(|child| child.get_name().len())
        .max()
        .unwrap_or(0);
    for (title, names) in GROUPS {
        let entries = names
            .iter()
            .filter_map(|name| Some((*name, command.find_subcommand(name)?.get_about()?)));
        // An entry without a text and with the longest name aligns all groups alike. Its line is
        // removed again.
        let ruler = &"________________________________"[..width];
        let list = Command::new("group")
            .disable_help_subcommand(true)
            .help_template("{subcommands}")
            .subcommands(entries.map(|(name, about)| Command::new(name).about(about.clone())))
            .subcommand(Command::new(ruler))
            .render_help()
            .ansi()
            .to_string();
        let lines: Vec<&str> = list.lines().filter(|line| !line.contains(ruler)).collect();
        template += &format!("{}\n{}\n\n", heading(title), lines.join("\n"));
    }
    template += &format!(
        "{}\n{{options}}{{after-help}}\n\n",
        heading("Global options")
    );
    command.help_template(template + "`cirrus COMMAND --help` explains a command, with examples.")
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
            check_examples(child, &format!("{path} {}", child.get_name()));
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
