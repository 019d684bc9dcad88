//! The libraries that come with Cirrus. To use one, upload it under its name, like any other
//! library.

/// The names of these libraries.
pub const NAMES: [&str; 1] = ["lightcloud"];

/// Returns a library's source.
pub fn source(name: &str) -> Option<&'static str> {
    match name {
        "lightcloud" => Some(cirrus_lua_tyrant::LIGHTCLOUD),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use cirrus_lua_lint::lint;

    use super::*;
    use crate::Linker;
    use crate::testing::{TestFile, TestSettings, run_tests};

    #[test]
    fn they_are_libraries_without_warnings() {
        let sources =
            BTreeMap::from(NAMES.map(|name| (name.to_owned(), Bytes::from(source(name).unwrap()))));
        for (name, source) in &sources {
            assert_eq!(lint(source), [], "{name}");
        }
        assert_eq!(source("nothing"), None);

        let test = b"function test() call('lightcloud.get', 'k') end";
        let mut settings = TestSettings::default();
        settings.limits.call_cpu_ms = 30_000;
        let file = TestFile {
            name: "test.lua",
            source: test,
        };
        let linker = Linker::new(&sources, &settings.limits);
        let ran = run_tests(file, &linker, &settings, &|_| true, &mut |report| {
            assert!(report.failure.is_none(), "{report:?}")
        });
        assert_eq!(ran.unwrap(), 1);
    }
}
