//! Runs the commands on a page of the documentation, as its reader would.
//!
//! A page shows commands in `console` blocks, with the output after each, or in `sh` blocks without
//! output. If the first line of a Lua block names a file, the reader writes that file.
//!
//! Comments on the page, each on a line of its own, tell the test what the commands need:
//!
//! | Directive | Meaning |
//! | --- | --- |
//! | `<!-- test: tutorial -->` | The page starts its own cluster, and cleans up. |
//! | `<!-- test: cluster nodes=1 shards=8 -->` | The test starts this cluster. Add `secure` for TLS and encryption. |
//! | `<!-- test: continues -->` | The commands run after those of the previous page with commands, in its shell. |
//! | `<!-- test: skip "docker" because REASON -->` | Commands that begin like this are not run. |
//! | `<!-- test: varies "cirrus top" -->` | Commands that begin like this must succeed, with any output. |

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
#[derive(Clone, Debug, PartialEq, Eq)]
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

/// The cluster that a test starts for a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterShape {
    /// The number of nodes.
    pub nodes: u64,
    /// A page whose output depends on this number needs the one that its readers have, which is 1
    /// unless the page names another. Other pages should run on several, where more can go wrong.
    pub shards: u32,
    /// Whether the cluster has TLS, access control and encryption at rest.
    pub is_secure: bool,
}

/// Where a page's commands run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setup {
    /// In the shell that the README and all tutorials share. The page starts its own cluster.
    Tutorial,
    /// In a new shell, on a cluster that the test starts.
    Cluster(ClusterShape),
    /// In the shell of the previous page that has commands.
    Continues,
}

/// What a page's comments say about its commands.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Directives {
    /// `None` if the page has no commands to run.
    pub setup: Option<Setup>,
    /// The beginnings of commands that the test does not run.
    pub skipped: Vec<String>,
    /// The beginnings of commands whose output depends on the cluster, the date or the reader's
    /// data.
    pub varying: Vec<String>,
}

impl Directives {
    /// Reads the directives of a page. Fails if one is malformed.
    pub fn parse(page: &str) -> Result<Directives> {
        let mut directives = Directives::default();
        for line in page.lines() {
            if let Some(rest) = line.strip_prefix("<!-- test: ") {
                let directive = rest.strip_suffix(" -->").context("a directive is one line");
                directives.add(directive?).context(line.to_owned())?;
            }
        }
        Ok(directives)
    }

    fn add(&mut self, directive: &str) -> Result<()> {
        let (keyword, arguments) = directive.split_once(' ').unwrap_or((directive, ""));
        match keyword {
            "tutorial" => self.set_setup(Setup::Tutorial)?,
            "cluster" => self.set_setup(Setup::Cluster(ClusterShape::parse(arguments)?))?,
            "continues" => self.set_setup(Setup::Continues)?,
            "skip" => {
                let (start, _reason) = arguments.split_once(" because ").context("no reason")?;
                self.skipped.push(unquoted(start)?);
            }
            "varies" => self.varying.push(unquoted(arguments)?),
            _ => bail!("there is no directive {keyword:?}"),
        }
        Ok(())
    }

    fn set_setup(&mut self, setup: Setup) -> Result<()> {
        ensure!(self.setup.is_none(), "the page already has a setup");
        self.setup = Some(setup);
        Ok(())
    }
}

impl ClusterShape {
    fn parse(arguments: &str) -> Result<ClusterShape> {
        let mut shape = ClusterShape {
            nodes: 1,
            shards: 1,
            is_secure: false,
        };
        for word in arguments.split_whitespace() {
            match word.split_once('=') {
                Some(("nodes", number)) => shape.nodes = number.parse()?,
                Some(("shards", number)) => shape.shards = number.parse()?,
                None if word == "secure" => shape.is_secure = true,
                _ => bail!("a cluster has no option {word:?}"),
            }
        }
        Ok(shape)
    }
}

fn unquoted(text: &str) -> Result<String> {
    let inner = text
        .strip_prefix('"')
        .and_then(|rest| rest.strip_suffix('"'));
    Ok(inner.context("the command needs double quotes")?.to_owned())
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
    pub async fn perform(&mut self, step: &Step, varies: &[String]) -> Result<()> {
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
    fn comments_say_what_the_commands_need() -> Result<()> {
        let page = "# T\n\
                    <!-- test: cluster shards=8 secure -->\n\
                    <!-- test: skip \"docker run\" because it needs Docker -->\n\
                    <!-- test: varies \"cirrus top\" -->\n";
        let expected = Directives {
            setup: Some(Setup::Cluster(ClusterShape {
                nodes: 1,
                shards: 8,
                is_secure: true,
            })),
            skipped: vec!["docker run".into()],
            varying: vec!["cirrus top".into()],
        };
        assert_eq!(Directives::parse(page)?, expected);

        for malformed in [
            "<!-- test: skip \"docker\" -->",
            "<!-- test: varies cirrus -->",
            "<!-- test: cluster node=3 -->",
            "<!-- test: tutorial -->\n<!-- test: continues -->",
            "<!-- test: tutorials -->",
        ] {
            assert!(Directives::parse(malformed).is_err(), "{malformed}");
        }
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
