//! Reads a first line such as `#!lua name=x`.

pub(crate) struct Shebang {
    pub(crate) engine: String,
    pub(crate) options: Vec<String>,
}

impl Shebang {
    /// Returns `None` if the source has no such line.
    pub(crate) fn parse(source: &[u8]) -> Option<Shebang> {
        let line = first_line(source.strip_prefix(b"#!")?);
        let line = String::from_utf8_lossy(line);
        let line = line.trim_end();

        let (engine, options) = line.split_once(' ').unwrap_or((line, ""));
        Some(Shebang {
            engine: engine.to_owned(),
            options: options.split_whitespace().map(str::to_owned).collect(),
        })
    }
}

/// Returns a source without its shebang. The line break stays, so the lines keep their numbers.
pub(crate) fn strip(source: &[u8]) -> &[u8] {
    if source.starts_with(b"#!") {
        &source[first_line(source).len()..]
    } else {
        source
    }
}

fn first_line(text: &[u8]) -> &[u8] {
    match text.iter().position(|byte| *byte == b'\n') {
        Some(end) => &text[..end],
        None => text,
    }
}
