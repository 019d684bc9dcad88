//! The child process in which a node runs a test file for `Procedures.TestLibrary`.
//! `test_worker.proto` has the messages.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::os::unix::process::parent_id;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use bytes::Bytes;
use cirrus_evaluator::databases::databases_in_memory;
use cirrus_lua_tools::testing::{MakeDatabases, TestFailure, TestFile, TestSettings, run_tests};
use cirrus_lua_tools::{LibrarySources, Linker};
use cirrus_proto::internal::v1::test_worker_message::Kind;
use cirrus_proto::internal::v1::{TestJob, TestWorkerMessage};
use cirrus_proto::v1::{GetLibraryRequest, GetLibraryResponse, TestLibraryRequest, TestResult};
use cirrus_proto::{Failure, Reason};
use prost::Message;

use crate::schema_directory;

const MEMORY_MAX_MIB: u64 = 256;
/// In this time, a process can fill a few megabytes.
const WATCH_INTERVAL: Duration = Duration::from_millis(2);

pub(crate) fn run() -> ! {
    std::thread::spawn(|| end(watch()));
    end(test())
}

fn end(outcome: anyhow::Result<()>) -> ! {
    send(Kind::End(
        outcome
            .err()
            .map(|error| format!("{error:#}"))
            .unwrap_or_default(),
    ));
    std::process::exit(0)
}

/// Fails once the process uses too much memory, or its node is gone. A limit of the kernel would
/// count the gigabyte that the allocator only reserves.
fn watch() -> anyhow::Result<()> {
    // If the container runs out of memory first, the kernel should kill this process, and not the
    // node. Some sandboxes have no such file.
    drop(std::fs::write("/proc/self/oom_score_adj", "1000"));
    let node = parent_id();
    while parent_id() == node {
        let status = std::fs::read_to_string("/proc/self/status").context("/proc/self/status")?;
        let resident = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:")?.strip_suffix("kB"));
        let resident_kib: u64 = resident
            .context("/proc/self/status lacks VmRSS")?
            .trim()
            .parse()?;
        anyhow::ensure!(
            resident_kib <= MEMORY_MAX_MIB * 1024,
            "the tests used more than {MEMORY_MAX_MIB} MiB of memory"
        );
        std::thread::sleep(WATCH_INTERVAL);
    }
    anyhow::bail!("the node has ended")
}

fn test() -> anyhow::Result<()> {
    let job = receive::<TestJob>()?;
    let mut schemas = BTreeMap::new();
    let request = job.request.context("the job has no request")?;
    for stored in job.schemas {
        let schema = schema_directory::declare(stored.clone())
            .with_context(|| format!("schema {}", stored.dbname))?;
        schemas.insert(stored.dbname, schema);
    }
    let schemas = Arc::new(schemas);
    let make_databases: MakeDatabases = Arc::new(move || databases_in_memory(schemas.clone()));
    let settings = TestSettings {
        databases: Some(make_databases),
        ..TestSettings::default()
    };
    let name = format!("{}_test.lua", request.name);
    let sources = NodeSources(&request);
    let file = TestFile {
        name: &name,
        source: &request.tests,
    };
    let linker = Linker::new(&sources, &settings.limits);
    let ran = run_tests(file, &linker, &settings, &|_| true, &mut |report| {
        let verdict = report.failure.map_or(
            TestResult {
                passed: true,
                ..Default::default()
            },
            |failure| failed(*failure),
        );
        send(Kind::Result(TestResult {
            name: report.name,
            took_us: report.took.as_micros() as u64,
            output: report.output,
            ..verdict
        }));
    });
    if let Err(failure) = ran {
        send(Kind::Result(failed(*failure)));
    }
    Ok(())
}

fn failed(
    TestFailure {
        message,
        line,
        expected,
        actual,
        ..
    }: TestFailure,
) -> TestResult {
    TestResult {
        message,
        line: line.unwrap_or(0),
        expected,
        actual,
        ..TestResult::default()
    }
}

/// The library in the request, and the others from the node.
struct NodeSources<'a>(&'a TestLibraryRequest);

impl LibrarySources for NodeSources<'_> {
    fn source(&self, name: &str, version: Option<u64>) -> Result<Bytes, Failure> {
        if name == self.0.name && version.is_none() {
            return Ok(self.0.source.clone());
        }
        send(Kind::GetLibrary(GetLibraryRequest {
            name: name.to_owned(),
            version: version.unwrap_or(0),
        }));
        match receive().map_err(Failure::internal)? {
            GetLibraryResponse {
                library: Some(_),
                source,
            } => Ok(source),
            _ => {
                let version = version
                    .map(|version| format!("@{version}"))
                    .unwrap_or_default();
                Err(Failure::new(
                    Reason::LibraryNotFound,
                    format!("there is no library {name}{version}"),
                ))
            }
        }
    }
}

fn receive<M: Message + Default>() -> anyhow::Result<M> {
    let mut length = [0; 4];
    io::stdin().read_exact(&mut length)?;
    let mut encoded = vec![0; u32::from_be_bytes(length) as usize];
    io::stdin().read_exact(&mut encoded)?;
    Ok(M::decode(&encoded[..])?)
}

/// Ends the process if the node no longer reads, since nobody else could be told.
fn send(kind: Kind) {
    let encoded = TestWorkerMessage { kind: Some(kind) }.encode_to_vec();
    let mut output = io::stdout().lock();
    let framed = [&(encoded.len() as u32).to_be_bytes()[..], &encoded].concat();
    if output
        .write_all(&framed)
        .and_then(|()| output.flush())
        .is_err()
    {
        std::process::exit(1);
    }
}
