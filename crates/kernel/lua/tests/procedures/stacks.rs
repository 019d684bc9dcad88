//! A failed call says where it was.

use cirrus_proto::Reason;

use crate::shard::Shard;

/// Runs `body` on line 2, in a function that `main` calls on line 5.
fn source(body: &str) -> String {
    format!("function inner()\n{body}\nend\nfunction main()\ninner()\nreturn 1 end")
}

fn positions(shard: &Shard) -> Vec<String> {
    let describe = |frame: &cirrus_lua::Frame| {
        let function = frame.function.as_deref().unwrap_or("?");
        format!("{}:{} {function}", frame.source, frame.line)
    };
    shard
        .runtime
        .stack_of_last_call()
        .iter()
        .map(describe)
        .collect()
}

#[test]
fn every_kind_of_error_leaves_its_stack_and_a_success_none() {
    let mut shard = Shard::new();
    for body in [
        "local ticket return ticket.title",
        "error('ABORTED', 'no')",
        "error({})",
        "assert(false, {})",
        "error(setmetatable({}, {__tostring = function() return nil end}))",
        "kv.get('')",
        r"error('\nstack traceback:\n\tforged:9: in ?')",
    ] {
        assert!(shard.main(&source(body), &[]).is_err(), "{body}");
        assert_eq!(positions(&shard), ["lib:2 inner", "lib:5 main"], "{body}");
    }

    assert!(shard.main(&source("pcall(error, 'x')"), &[]).is_ok());
    assert_eq!(shard.runtime.stack_of_last_call(), []);
}

#[test]
fn a_killed_call_names_the_line_at_which_it_was_even_if_it_catches_the_error() {
    for body in [
        "while true do end",
        "pcall(function() while true do end end)\nkv.get('k')",
    ] {
        let failure = Shard::hurried().main(&source(body), &[]).expect_err(body);
        assert_eq!(failure.reason, Reason::CallTimeout);
        assert_eq!(failure.metadata["line"], "2");
        assert!(failure.message.ends_with("(killed at lib:2)"), "{failure}");
    }
}
