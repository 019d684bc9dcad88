//! Finds out where users' code was when it failed or was stopped.

use mlua::{Error, Lua};

use crate::errors::{PRELUDE, TRACEBACK};

/// Maximum number of frames to keep of a stack.
const FRAMES_MAX: usize = 20;

/// Maximum depth to which a stack is searched for these frames.
const LEVELS_MAX: usize = 1000;

/// A function that was running.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The name of the library or the test file.
    pub source: String,
    /// The line, counted from 1.
    pub line: u32,
    /// The function's name, if it has one.
    pub function: Option<String>,
}

/// The stack at the first interrupt that has stopped a call. Later ones only end what has caught
/// its error.
struct InterruptedAt(Vec<Frame>);

/// Returns the running functions, the innermost first. Leaves out preludes and native functions.
pub fn current_stack(lua: &Lua) -> Vec<Frame> {
    let levels = (0..LEVELS_MAX).map_while(|level| lua.inspect_stack(level, users_frame));
    levels.flatten().take(FRAMES_MAX).collect()
}

fn users_frame(debug: &mlua::debug::Debug<'_>) -> Option<Frame> {
    let source = debug.source().short_src?.into_owned();
    if source == PRELUDE || source == "[C]" {
        return None;
    }
    Some(Frame {
        source,
        line: debug.current_line()? as u32,
        function: debug.names().name.map(|name| name.into_owned()),
    })
}

/// Remembers where an interrupt stops the code, since its error gets no traceback.
#[cold]
pub(crate) fn note_interrupt(lua: &Lua) {
    if lua.app_data_ref::<InterruptedAt>().is_none() {
        lua.set_app_data(InterruptedAt(current_stack(lua)));
    }
}

/// Returns the stack of a call that was interrupted, or has ended with `error`. It is empty if the
/// call has run out of memory. Call this after each interrupted call, so that the next is noted.
#[cold]
pub(crate) fn take_stack(lua: &Lua, error: Option<&Error>) -> Vec<Frame> {
    if let Some(InterruptedAt(frames)) = lua.remove_app_data() {
        return frames;
    }

    let text = match error {
        Some(
            Error::RuntimeError(text)
            | Error::MemoryError(text)
            | Error::CallbackError {
                traceback: text, ..
            },
        ) => text,
        _ => return Vec::new(),
    };
    // The message comes first, and may itself look like a traceback.
    let Some((_message, traceback)) = text.rsplit_once("stack traceback:") else {
        return Vec::new();
    };
    // In a deep stack, "..." stands for frames that were skipped.
    traceback
        .lines()
        .take_while(|line| !line.trim_start().starts_with("..."))
        .filter_map(parse_frame)
        .take(FRAMES_MAX)
        .collect()
}

/// Formats a stack as mlua appends it to an error's message.
pub(crate) fn traceback(frames: &[Frame]) -> String {
    let mut text = TRACEBACK.to_owned();
    for frame in frames {
        let what = match &frame.function {
            Some(name) => format!("function '{name}'"),
            None => "?".to_owned(),
        };
        text += &format!("\n\t{}:{}: in {what}", frame.source, frame.line);
    }
    text
}

/// Parses "desk:3: in function 'open'". Preludes and native functions have no line.
fn parse_frame(text: &str) -> Option<Frame> {
    let (position, what) = text.trim_start().split_once(": in ")?;
    let (source, line) = position.rsplit_once(':')?;
    let function = what
        .strip_prefix("function '")
        .and_then(|name| name.strip_suffix('\''));
    Some(Frame {
        source: source.to_owned(),
        line: line.parse().ok()?,
        function: function.map(str::to_owned),
    })
}
