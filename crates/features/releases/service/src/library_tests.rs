//! Runs the test files of `Procedures.TestLibrary` and `Projects.Deploy` in a child process. A test
//! may fill its shards or never end, and a process can be killed.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use cirrus_control_plane::Definitions;
use cirrus_proto::internal::v1::test_worker_message::Kind;
use cirrus_proto::internal::v1::{TestJob, TestWorkerMessage};
use cirrus_proto::limits::Limits;
use cirrus_proto::name::check_name;
use cirrus_proto::v1::{
    GetLibraryResponse, SourceFile, SqlGetSchemaRequest, SqlListSchemasRequest, TestLibraryRequest,
    TestLibraryResponse, TestResult,
};
use cirrus_proto::{Failure, Reason, TEST_WORKER_ARGUMENT};
use prost::Message;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::Instant;

use crate::Releases;

const TIME_MAX: Duration = Duration::from_secs(20);
/// Leaves the response below gRPC's usual limit of 4 MiB.
const REPORT_BYTES_MAX: usize = 3 * 1024 * 1024;

pub(crate) async fn run(
    releases: &Releases,
    limits: Limits,
    request: TestLibraryRequest,
    deadline: Instant,
) -> Result<TestLibraryResponse, Failure> {
    check_name("name", &request.name)?;
    limits.check_source("source", &request.source)?;
    limits.check_source("tests", &request.tests)?;

    let mut job = TestJob {
        tests: vec![SourceFile {
            name: format!("{}_test.lua", request.name),
            source: request.tests,
        }],
        libraries: vec![SourceFile {
            name: request.name,
            source: request.source,
        }],
        ..TestJob::default()
    };
    let schemas = &releases.schemas;
    let list = schemas
        .list_schemas(SqlListSchemasRequest {}, deadline)
        .await?;
    for listed in list.schemas {
        let get = SqlGetSchemaRequest {
            dbname: listed.dbname,
        };
        if let Some(schema) = schemas.get_schema(get, deadline).await?.schema {
            job.schemas.push(schema);
        }
    }
    run_job(&releases.definitions, &job, deadline).await
}

/// Runs a job's files one after another, with the cluster's other libraries.
pub(crate) async fn run_job(
    definitions: &Definitions,
    job: &TestJob,
    deadline: Instant,
) -> Result<TestLibraryResponse, Failure> {
    let mut worker = Worker::start().map_err(broken)?;
    let mut results = Vec::new();
    // The tests end before the deadline, so that the results so far still reach the client.
    let time_left = deadline.saturating_duration_since(Instant::now());
    let timeout = TIME_MAX.min(time_left * 9 / 10);
    let testing = worker.run(job, definitions, deadline, &mut results);
    let problem = match tokio::time::timeout(timeout, testing).await {
        Ok(problem) => problem?,
        Err(_) => format!("the tests timed out after {} ms", timeout.as_millis()),
    };
    Ok(TestLibraryResponse { results, problem })
}

/// Dropping it kills the process.
struct Worker {
    process: Child,
    input: ChildStdin,
    output: ChildStdout,
}

impl Worker {
    fn start() -> io::Result<Worker> {
        // Unlike the program's path, this is still the running version after a package has replaced
        // the file.
        let mut process = Command::new("/proc/self/exe")
            .arg(TEST_WORKER_ARGUMENT)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let input = process.stdin.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let output = process.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        Ok(Worker {
            process,
            input,
            output,
        })
    }

    async fn send(&mut self, message: &impl Message) -> Result<(), Failure> {
        self.input
            .write_u32(message.encoded_len() as u32)
            .await
            .map_err(broken)?;
        self.input
            .write_all(&message.encode_to_vec())
            .await
            .map_err(broken)
    }

    /// Collects the results. Returns why they are incomplete, or an empty text.
    async fn run(
        &mut self,
        job: &TestJob,
        definitions: &Definitions,
        deadline: Instant,
        results: &mut Vec<TestResult>,
    ) -> Result<String, Failure> {
        self.send(job).await?;
        let mut received_bytes = 0;
        while let Ok(length) = self.output.read_u32().await {
            received_bytes += length as usize;
            if received_bytes > REPORT_BYTES_MAX {
                return Ok(format!(
                    "the tests reported {received_bytes} bytes, above the limit of \
                     {REPORT_BYTES_MAX}"
                ));
            }

            let mut encoded = vec![0; length as usize];
            self.output.read_exact(&mut encoded).await.map_err(broken)?;
            let message = TestWorkerMessage::decode(&encoded[..]).map_err(broken)?;
            match message.kind.ok_or_else(|| broken("an empty message"))? {
                Kind::GetLibrary(request) => {
                    let library = match definitions.get_library(request, deadline).await {
                        Ok(library) => library,
                        // An empty response tells the worker that there is no such library.
                        Err(failure) if failure.reason == Reason::LibraryNotFound => {
                            GetLibraryResponse::default()
                        }
                        Err(failure) => return Err(failure),
                    };
                    self.send(&library).await?;
                }
                Kind::Result(result) => results.push(result),
                Kind::End(problem) => return Ok(problem),
            }
        }

        let status = self.process.wait().await.map_err(broken)?;
        Ok(format!("the test process ended unexpectedly with {status}"))
    }
}

fn broken(error: impl std::fmt::Display) -> Failure {
    Failure::internal(format!("the test process failed: {error}"))
}
