//! Formats test reports for programs.

use cirrus_lua::Step;
use cirrus_lua_tools::testing::{Frame, TestCall, TestFailure, TestReport, TestWrite};
use cirrus_proto::json::array;
use cirrus_proto::json_object;
use serde_json::{Value, json};

use super::text::source_line;
use super::{FileReport, TestRun};

pub(crate) fn run(run: &TestRun) -> Value {
    json!({
        "passed": run.passed(),
        "failed": run.failed(),
        "took_us": run.took.as_micros() as u64,
        "seed": run.seed,
        "files": array(&run.files, file),
    })
}

fn file(file: &FileReport) -> Value {
    let tests: Vec<Value> = file.tests.iter().map(|report| test(file, report)).collect();
    json!({
        "file": file.path.display().to_string(),
        "took_us": file.took.as_micros() as u64,
        "failure": file.failure.as_ref().map(|found| failure(file, found)),
        "tests": tests,
    })
}

fn test(file: &FileReport, test: &TestReport) -> Value {
    json_object!(test {
        name,
        passed: test.failure.is_none(),
        took_us: test.took.as_micros() as u64,
        failure: test.failure.as_ref().map(|found| failure(file, found)),
        output,
        last_call: test.last_call.as_ref().map(call)
    })
}

fn failure(file: &FileReport, failure: &TestFailure) -> Value {
    json_object!(failure {
        message,
        line,
        source_line: source_line(file, failure),
        reason,
        expected,
        actual,
        stack: array(&failure.stack, frame)
    })
}

fn frame(frame: &Frame) -> Value {
    json_object!(frame {
        source,
        line,
        function
    })
}

fn call(call: &TestCall) -> Value {
    let error = match &call.outcome {
        Ok(_) => Value::Null,
        Err(failure) => json!({
            "reason": failure.reason.as_str(),
            "message": failure.message,
            "metadata": failure.metadata,
        }),
    };

    json_object!(call {
        procedure,
        arguments,
        result: call.outcome.as_ref().ok(),
        error: error,
        steps: array(&call.steps, step),
        effects: array(&call.writes, effect)
    })
}

fn step(step: &Step) -> Value {
    json_object!(step {
        operation,
        key,
        at_us: step.at.as_micros() as u64,
        took_us: step.took.as_micros() as u64,
        text
    })
}

fn effect(write: &TestWrite) -> Value {
    json_object!(write {
        key,
        deleted: write.value.is_none(),
        value: write.value.clone().unwrap_or_default(),
        expires_at_ms
    })
}
