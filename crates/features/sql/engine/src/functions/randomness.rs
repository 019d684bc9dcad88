//! Gives `random()`, `randomblob()` and random rowids the numbers of the running request.
//! `crates/features/sql/sqlite/patches/0011-draw-from-the-request.patch` has the other side.

use std::ffi::{c_int, c_void};

use cirrus_platform::chance::Generator;
use rand::Rng as _;
use rusqlite::{Connection, Result, ffi};

use crate::sqlite::errors;
use crate::sqlite::running::ask;

/// Makes SQLite call [`draw`] on this connection.
#[allow(unsafe_code)]
pub(super) fn install(connection: &Connection) -> Result<()> {
    // SAFETY: the connection is open. SQLite copies the name, and only our hook reads the pointer,
    // as a function of this type.
    let code = unsafe {
        ffi::sqlite3_set_clientdata(
            connection.handle(),
            c"cirrus_randomness".as_ptr(),
            draw as *mut c_void,
            None,
        )
    };
    errors::check_code(code)
}

/// The hook that SQLite calls for `length` random bytes.
#[allow(unsafe_code)]
unsafe extern "C" fn draw(length: c_int, buffer: *mut u8) {
    let length = length as usize;
    // SAFETY: the hook passes a buffer of this length, which is above 0. Its bytes may be
    // uninitialized, so they are cleared first.
    let bytes = unsafe {
        buffer.write_bytes(0, length);
        std::slice::from_raw_parts_mut(buffer, length)
    };

    let has_request = ask(|running| running.draw(bytes)).is_some();
    if !has_request {
        Generator::default().fill_bytes(bytes);
    }
}
