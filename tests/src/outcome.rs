//! The return type of tests.

use std::fmt;

/// The result of a test that uses `?`. If a `?` meets an error, the test panics there. Therefore a
/// [`TestCluster`](crate::cluster::TestCluster) that is dropped afterwards notices that the test
/// failed, and keeps its logs.
pub type TestResult = Result<(), Failed>;

/// A type without values: converting an error into it panics.
pub enum Failed {}

impl fmt::Debug for Failed {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {}
    }
}

impl<E: Into<anyhow::Error>> From<E> for Failed {
    #[track_caller]
    fn from(error: E) -> Failed {
        panic!("{:#}", error.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fails() -> TestResult {
        Err(std::io::Error::other("on purpose"))?;
        Ok(())
    }

    #[test]
    #[should_panic(expected = "on purpose")]
    fn an_error_panics() {
        let _ = fails();
    }
}
