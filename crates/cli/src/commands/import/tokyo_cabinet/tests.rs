#![allow(clippy::unwrap_used)]
use std::fs;

use super::*;

/// The directory with test files that Tokyo Cabinet itself wrote.
const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/tokyo_cabinet/");
const HASHES: [&str; 4] = [
    "hash.tch",
    "big-endian.tch",
    "deflate-large.tch",
    "bzip2.tch",
];

type Records = Vec<Result<(Vec<u8>, Vec<u8>), String>>;

fn read(path: &Path) -> (Records, Option<String>) {
    read_all(TokyoCabinet::open(path))
}

/// Returns the records, and the error at which reading stopped, if any.
fn read_all(source: Result<TokyoCabinet, String>) -> (Records, Option<String>) {
    let mut records = Vec::new();
    let mut source = match source {
        Ok(source) => source,
        Err(problem) => return (records, Some(problem)),
    };
    loop {
        match source.next() {
            Ok(Some(entry)) => {
                assert_eq!(entry.number, records.len() as u64 + 1);
                records.push(
                    entry
                        .content
                        .map(|pair| (pair.key.to_vec(), pair.value.to_vec())),
                );
            }
            Ok(None) => return (records, None),
            Err(problem) => return (records, Some(problem)),
        }
    }
}

fn expected() -> Vec<(Vec<u8>, Vec<u8>)> {
    let long = b"long ".repeat(100);
    let mut expected: Vec<_> = [
        (&b"ada"[..], &b"Ada Lovelace"[..]),
        (b"empty", b""),
        (b"a\tb", b"\n\0\xff"),
        (b"long", &long),
        (b"hits", b"42"),
        (b"ll_hello", b"1~2~3~2~"),
        (b"ll_{ada}.todo", b"read~write~"),
        (b"_LCC.visits", b"7"),
        (b"_LCC.visits_2009-12-31", b"5"),
    ]
    .map(|(key, value)| (key.to_vec(), value.to_vec()))
    .into();
    expected.sort();
    expected
}

#[test]
fn every_record_comes_back() {
    for name in HASHES {
        let (records, problem) = read(&Path::new(FILES).join(name));
        assert_eq!(problem, None, "{name}");
        let mut records: Vec<_> = records.into_iter().map(Result::unwrap).collect();
        records.sort();
        assert_eq!(records, expected(), "{name}");
    }
}

#[test]
fn a_tree_has_its_records_in_pages() {
    let (records, problem) = read(&Path::new(FILES).join("tree.tcb"));
    assert_eq!(problem, None);
    let (mut pairs, problems): (Vec<_>, Vec<_>) = records.into_iter().partition(Result::is_ok);
    pairs.sort();
    assert_eq!(
        pairs.into_iter().map(Result::unwrap).collect::<Vec<_>>(),
        expected()
    );
    assert_eq!(
        problems,
        [Err(
            "key ada has multiple values, but Cirrus stores only one value per key; merge the \
             values in the source database, and repeat the import"
                .to_owned()
        )]
    );
}

/// Whatever bytes a file contains, reading it ends soon and without a panic.
#[test]
fn damaged_files_end_with_a_problem_or_their_records() {
    let read = |contents: &[u8]| read_all(TokyoCabinet::in_memory(contents.to_vec()));
    for name in [
        "hash.tch",
        "big-endian.tch",
        "deflate-large.tch",
        "tree.tcb",
    ] {
        let sound = fs::read(Path::new(FILES).join(name)).unwrap();
        for length in 0..sound.len() {
            let (records, problem) = read(&sound[..length]);
            let problem = problem.unwrap();
            assert!(
                records.is_empty(),
                "{name}, cut to {length} bytes: {problem}"
            );
            assert!(
                problem.contains("is truncated")
                    || problem.contains("less than a Tokyo Cabinet header"),
                "{problem}"
            );
        }
        for at in 0..sound.len() {
            for byte in [0, 0xff, sound[at] ^ 1] {
                let mut damaged = sound.clone();
                damaged[at] = byte;
                let (records, _) = read(&damaged);
                assert!(records.len() <= sound.len(), "{name}, byte {at} is {byte}");
            }
        }
    }
}

#[test]
fn a_problem_says_what_and_where() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("damaged.tch");
    let sound = fs::read(Path::new(FILES).join("hash.tch")).unwrap();
    let first = usize::from(u16::from_le_bytes([sound[64], sound[65]]));
    let with = |changes: &[(usize, u8)]| {
        let mut damaged = sound.clone();
        for (at, byte) in changes {
            damaged[*at] = *byte;
        }
        fs::write(&path, damaged).unwrap();
        read(&path).1.unwrap()
    };
    for (changes, expected) in [
        (&[(0, b'x')][..], "is not a Tokyo Cabinet file".to_owned()),
        (&[(32, 2)], "is a fixed-length database".to_owned()),
        (&[(32, 3)], "is a table database".to_owned()),
        (&[(32, 9)], "byte 32 is 9".to_owned()),
        (
            &[(33, 1)],
            "was not closed cleanly. Stop its server".to_owned(),
        ),
        (
            &[(36, 8)],
            "decompress the file with `tchmgr optimize -tl FILE`".to_owned(),
        ),
        (
            &[(48, 7)],
            "its header counts 7 records, and there are 9".to_owned(),
        ),
        (
            &[(first, 0x11)],
            format!("is damaged at byte {first}: unknown block type 0x11"),
        ),
        (
            &[(first, 0xB0), (first + 1, 0), (first + 2, 0)],
            format!("is damaged at byte {first}: a free block of 0 bytes"),
        ),
        (
            &[(first, 0xB0), (first + 3, 9)],
            format!("is damaged at byte {first}: "),
        ),
    ] {
        let problem = with(changes);
        assert!(
            problem.contains(&expected) && problem.contains("damaged.tch"),
            "{problem:?} has no {expected:?}"
        );
    }
    fs::write(&path, &sound).unwrap();
    fs::write(folder.path().join("damaged.tch.wal"), "x").unwrap();
    assert!(
        read(&path)
            .1
            .unwrap()
            .contains("has an unfinished transaction in")
    );
    assert!(
        read(folder.path())
            .1
            .unwrap()
            .contains("is not a regular file")
    );
}

#[test]
fn numbers_of_the_format_have_seven_bits_a_byte() {
    let number = |bytes: &[u8]| {
        let mut bytes = bytes.iter();
        variable_number(|| bytes.next().copied().ok_or_else(|| "ended".to_owned()))
    };
    assert_eq!(number(&[0]), Ok(0));
    assert_eq!(number(&[0x7f]), Ok(127));
    assert_eq!(number(&[0xff, 1]), Ok(128));
    assert_eq!(number(&[!116, 3]), Ok(500));
    assert_eq!(number(&[0x80]), Err("ended".to_owned()));
    assert!(number(&[0x80; 20]).unwrap_err().contains("not terminated"));
}
