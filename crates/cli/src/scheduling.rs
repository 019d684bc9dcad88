//! Decides how many threads a node has.

/// Maximum number of processors for which a node has only one thread. On such a machine, one thread
/// serves more requests than several would: it can poll for events, and never has to wake another
/// thread. The log writer, flushes and procedure calls have their own threads anyway.
const PROCESSORS_OF_ONE_THREAD: usize = 2;

/// Returns the default number of threads for a node on a machine with that many processors.
pub fn worker_threads(processors: usize) -> usize {
    if processors <= PROCESSORS_OF_ONE_THREAD {
        1
    } else {
        processors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_threads_need_more_than_two_processors() {
        let cases = [(0, 1), (1, 1), (2, 1), (3, 3), (16, 16)];
        for (processors, expected) in cases {
            assert_eq!(
                worker_threads(processors),
                expected,
                "{processors} processors"
            );
        }
    }
}
