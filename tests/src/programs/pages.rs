//! Runs the commands on a page of the documentation, as its reader would.
//!
//! A page shows commands in `console` blocks, with the output after each, or in `sh` blocks without
//! output. If the first line of a Lua block names a file, the reader writes that file.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, bail, ensure};
use nix::sys::signal::{Signal, killpg};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use tempfile::NamedTempFile;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

use crate::backups::files_below;
use crate::cluster::cirrus_binary;
use crate::wait::PATIENCE;

/// What a reader does with a code block.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Writes a file.
    Write {
        /// Its path.
        file: PathBuf,
        /// Its contents.
        text: String,
    },
    /// Runs a command.
    Run {
        /// The command line, which may have several lines.
        command: String,
        /// The output that the page shows; `None` if it shows none.
        prints: Option<String>,
    },
}

/// Returns the paths of the manual's pages, relative to its folder `docs`. Decisions and examples
/// are not part of the manual.
pub fn manual_pages(docs: &Path) -> Result<Vec<String>> {
    let mut pages = Vec::new();
    for file in files_below(docs)? {
        let path = file.strip_prefix(docs)?;
        let is_markdown = path.extension().is_some_and(|found| found == "md");
        if is_markdown && !path.starts_with("decisions") && !path.starts_with("examples") {
            pages.push(path.display().to_string());
        }
    }
    Ok(pages)
}

/// Returns the steps of a page, in order.
pub fn steps(page: &str) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    let parts: Vec<&str> = page.split("\n```").collect();
    for [_prose, block] in parts.as_chunks().0 {
        let (kind, text) = block.split_once('\n').context("a block without an end")?;
        match kind {
            "console" => steps.extend(session(text)?),
            "sh" => steps.extend(script(text)),
            _ => {
                let file = named_file(text);
                let text = format!("{text}\n");
                steps.extend(file.map(|file| Step::Write { file, text }));
            }
        }
    }
    Ok(steps)
}

/// Returns the file that a block's first line names: `-- shop/stock.lua`, or
/// `-- limiter.lua: a description`.
fn named_file(text: &str) -> Option<PathBuf> {
    let words = text.lines().next()?.strip_prefix("-- ")?;
    let name = words.split([' ', ':']).next()?;
    name.ends_with(".lua").then(|| PathBuf::from(name))
}

fn session(text: &str) -> Result<Vec<Step>> {
    let mut steps: Vec<Step> = Vec::new();
    for line in text.lines() {
        match (line.strip_prefix("$ "), steps.last_mut()) {
            (Some(command), _) => steps.push(Step::Run {
                command: command.to_owned(),
                prints: Some(String::new()),
            }),
            (None, Some(Step::Run { command, .. })) if command.ends_with('\\') => {
                command.push('\n');
                command.push_str(line);
            }
            (
                None,
                Some(Step::Run {
                    prints: Some(prints),
                    ..
                }),
            ) => {
                prints.push_str(line);
                prints.push('\n');
            }
            _ => bail!("a session begins with a command, not with {line:?}"),
        }
    }
    Ok(steps)
}

fn script(text: &str) -> impl Iterator<Item = Step> {
    let joined = text.replace("\\\n", " ");
    let mut commands: Vec<String> = Vec::new();
    for line in joined.lines().filter(|line| !line.is_empty()) {
        let continues_loop = line.starts_with(' ') || line == "done";
        match commands.last_mut() {
            Some(command) if continues_loop => {
                command.push('\n');
                command.push_str(line);
            }
            _ => commands.push(line.to_owned()),
        }
    }
    commands.into_iter().map(|command| Step::Run {
        command,
        prints: None,
    })
}

/// Returns the words of each line, with "~" in place of words that depend on the machine or the
/// date.
pub fn comparable(text: &str) -> Vec<Vec<String>> {
    let is_number = |word: &str| {
        !word.is_empty()
            && word
                .chars()
                .all(|char| char.is_ascii_digit() || char == '.')
    };
    let is_operation = |word: &str| word.starts_with("kv.") || word == "error";
    let lines = text.trim_end().lines().map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let hides = |index: usize| {
            let word = words[index];
            let next = words.get(index + 1).copied().unwrap_or("");
            let timed = is_number(word) && matches!(next, "ms" | "us" | "s" | "bytes");
            let step =
                index < 2 && is_number(word) && words.get(2).is_some_and(|word| is_operation(word));
            let file = index == 3 && words.len() == 4 && words[0].ends_with("_test.lua");
            let moment = [20, 24].contains(&word.trim_end_matches('.').len())
                && word.trim_end_matches('.').ends_with('Z')
                && word.as_bytes()[10] == b'T';
            // A hash has 12 digits, and the id of a restore 16.
            let hash =
                [12, 16].contains(&word.len()) && word.chars().all(|char| char.is_ascii_hexdigit());
            timed || step || file || moment || hash
        };
        (0..words.len())
            .map(|index| {
                if hides(index) {
                    "~".to_owned()
                } else {
                    words[index].to_owned()
                }
            })
            .collect()
    });
    lines.collect()
}

/// A reader's shell. Its directory, variables and background jobs last from command to command.
pub struct Reader {
    shell: Child,
    commands: ChildStdin,
    /// A line for each command that has ended: its exit status and the working directory.
    reports: Lines<BufReader<ChildStdout>>,
    directory: PathBuf,
}

/// How a command has ended.
pub struct CommandResult {
    /// Whether its exit status was 0.
    pub succeeded: bool,
    /// Its output, including errors.
    pub printed: String,
}

impl Drop for Reader {
    /// Ends the shell and its jobs. Waits for the shell, whose `trap` may need the test's files.
    fn drop(&mut self) {
        let Some(pid) = self.shell.id() else { return };
        let pid = Pid::from_raw(pid as i32);
        if let Err(error) = killpg(pid, Signal::SIGTERM).and_then(|()| waitpid(pid, None)) {
            eprintln!("the reader's shell cannot be ended: {error}");
        }
    }
}

impl Reader {
    /// Opens a shell in `directory`, with `cirrus` in its `PATH`, and with these further variables.
    pub fn open(directory: &Path, environment: Vec<(String, String)>) -> Result<Reader> {
        let binary = cirrus_binary()?;
        let binaries = binary.parent().context("the binary's directory")?;
        let path = format!("{}:{}", binaries.display(), std::env::var("PATH")?);

        let mut shell = Command::new("bash")
            .current_dir(directory)
            .env("PATH", path)
            .env("USER", "ada")
            .env_remove("CI")
            .env_remove("CIRRUS_AUTHOR")
            .env_remove("CIRRUS_ENDPOINTS")
            .envs(environment)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()?;
        Ok(Reader {
            commands: shell.stdin.take().context("a pipe")?,
            reports: BufReader::new(shell.stdout.take().context("a pipe")?).lines(),
            shell,
            directory: directory.to_owned(),
        })
    }

    /// Types a command, and waits until it has ended.
    pub async fn run(&mut self, command: &str) -> Result<CommandResult> {
        // With a file for each command, a background job cannot disturb the output of later ones.
        let output = NamedTempFile::new()?;
        let path = output.path().display();
        let typed = format!("{{ {command}\n}} >'{path}' 2>&1 </dev/null; echo \"$? $PWD\"\n");
        self.commands.write_all(typed.as_bytes()).await?;

        let report = tokio::time::timeout(2 * PATIENCE, self.reports.next_line()).await;
        let printed = std::fs::read_to_string(output.path())?;
        let report = report.with_context(|| format!("it does not end:\n{printed}"))??;
        let report = report.with_context(|| format!("it has ended the shell:\n{printed}"))?;

        let (status, directory) = report.split_once(' ').context("the shell's report")?;
        self.directory = directory.into();
        Ok(CommandResult {
            succeeded: status == "0",
            printed,
        })
    }

    /// Performs a step, and fails if a command does not print what the page shows. If a command
    /// begins with one of the strings in `varies`, checks only that it succeeds, since its output
    /// depends on the cluster or the date.
    pub async fn perform(&mut self, step: &Step, varies: &[&str]) -> Result<()> {
        let (command, prints) = match step {
            Step::Write { file, text } => return write(&self.directory.join(file), text),
            Step::Run { command, prints } => (command, prints),
        };
        let CommandResult { succeeded, printed } =
            self.run(command).await.with_context(|| command.clone())?;
        match prints {
            Some(prints) if !varies.iter().any(|varying| command.starts_with(varying)) => ensure!(
                comparable(&printed) == comparable(prints),
                "$ {command}\nprints\n{printed}\nand not, as the page has it,\n{prints}"
            ),
            _ => ensure!(succeeded, "$ {command}\nfails:\n{printed}"),
        }
        Ok(())
    }
}

fn write(path: &Path, text: &str) -> Result<()> {
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent)?;
    }
    Ok(std::fs::write(path, text)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pages_blocks_are_what_its_reader_types() -> Result<()> {
        let page = "# T\n\
                    ```console\n\
                    $ one \\\n  more\n\
                    1  2\n\n\
                    $ two\n\
                    ```\n\
                    text\n\
                    ```lua\n\
                    -- a/b.lua: x\n\
                    x()\n\
                    ```\n\
                    ```lua\n\
                    -- text\n\
                    ```\n\
                    ```sh\n\
                    three \\\n  four\n\
                    ```\n";
        let run = |command: &str, prints: Option<&str>| Step::Run {
            command: command.into(),
            prints: prints.map(str::to_owned),
        };
        let write = Step::Write {
            file: "a/b.lua".into(),
            text: "-- a/b.lua: x\nx()\n".into(),
        };
        let expected = [
            run("one \\\n  more", Some("1  2\n\n")),
            run("two", Some("")),
            write,
            run("three    four", None),
        ];
        assert_eq!(steps(page)?, expected);
        assert!(steps("\n```console\nno command\n```\n").is_err());
        Ok(())
    }

    #[test]
    fn only_what_differs_between_machines_is_ignored() {
        assert_eq!(comparable("ok  a  0.5 ms"), comparable("ok a 17.0 ms"));
        assert_eq!(comparable("87  2  kv.get  k"), comparable("1 20 kv.get k"));
        assert_eq!(
            comparable("a_test.lua  5  0  91"),
            comparable("a_test.lua  5  0  9")
        );
        assert_eq!(
            comparable("2 active 2026-11-25T17:16:13Z 26da8f61923c"),
            comparable("2 active 2027-01-01T00:00:00Z 000000000000")
        );
        for (a, b) in [
            ("28", "27"),
            ("a_test.lua 5 0 9", "a_test.lua 4 0 9"),
            ("1 2 kv.get k", "1 2 kv.put k"),
            ("x", "x\ny"),
        ] {
            assert_ne!(comparable(a), comparable(b));
        }
    }
}
