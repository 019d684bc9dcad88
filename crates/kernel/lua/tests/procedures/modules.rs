//! A library runs with the modules that it carries.

use bytes::Bytes;
use cirrus_lua::modules::{ProjectFile, file_not_found};
use cirrus_lua::{LibrarySource, inspect_in_project};
use cirrus_proto::Failure;

use crate::EXTENSIONS;
use crate::shard::{AMPLE_CPU, Shard};

/// Inspects the library "lib". `module` returns the source at a path.
fn library(source: &str, module: fn(&str) -> Option<String>) -> Result<LibrarySource, Failure> {
    let resolve = |_: &str, _| Err(Failure::internal("no library is required here"));
    let find_file = |path: &str| match module(path) {
        Some(source) => Ok(ProjectFile::Module(source.into())),
        None => Err(file_not_found(path)),
    };
    let source = Bytes::from(source.to_owned());
    let inspected =
        inspect_in_project("lib", &source, &AMPLE_CPU, EXTENSIONS, &resolve, &find_file)?;
    Ok(LibrarySource {
        name: "lib".to_owned(),
        version: 1,
        source,
        requires: inspected.requires,
        modules: inspected.modules,
    })
}

fn shared_code(path: &str) -> Option<String> {
    let source = match path {
        "counter" => {
            "local count = 0 function read() return count end
            function add() count += 1 return count end"
        }
        "deep/twice" => {
            "local counter = require('../counter')
            function add() counter.add() return counter.add() end
            function fail() error('no') end"
        }
        _ => return None,
    };
    Some(source.to_owned())
}

#[test]
fn all_files_of_a_call_share_a_module_but_no_call_sees_what_another_has_changed() {
    let source = "local twice, counter = require('./deep/twice'), require('counter')
        function add() twice.add() return require('./deep/../counter').add() end
        function read() return counter.read() end";
    let library = library(source, shared_code).unwrap();

    let mut shard = Shard::new();
    for round in 0..3 {
        for (function, expected) in [("add", "3"), ("read", "0")] {
            let result = shard.call_required(&library, &[], function).unwrap();
            assert_eq!(result, expected, "{function}");
            let is_shared = function == "read" && round > 0;
            assert_eq!(shard.ran_top_level, !is_shared, "{function}");
        }
    }
}

#[test]
fn a_failed_call_names_the_modules_file_and_line() {
    let source = "local twice = require('./deep/twice') function main() twice.fail() end";
    let library = library(source, shared_code).unwrap();

    let mut shard = Shard::new();
    let failure = shard.call_required(&library, &[], "main").unwrap_err();
    assert_eq!(failure.message, "deep/twice:3: no");
    assert_eq!(failure.metadata["module"], "deep/twice");
    assert_eq!(failure.metadata["line"], "3");
    assert_eq!(shard.runtime.stack_of_last_call()[0].source, "deep/twice");
}

#[test]
fn the_number_and_size_of_a_librarys_modules_are_limited() {
    let requiring = |count: usize| {
        format!("for i = 1, {count} do require('./m/' .. i) end function main() end")
    };
    let small = |_: &str| Some("return {}".to_owned());
    assert_eq!(library(&requiring(64), small).unwrap().modules.len(), 64);
    let failure = library(&requiring(65), small).unwrap_err();
    assert!(failure.message.contains("than 64 modules"), "{failure}");

    let large = |_: &str| Some(" ".repeat(200_000));
    let failure = library(&requiring(3), large).unwrap_err();
    assert!(failure.message.contains("bytes of modules"), "{failure}");
}
