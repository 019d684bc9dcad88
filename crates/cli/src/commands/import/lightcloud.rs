//! Converts LightCloud's lists and counters from the format that its clients use to the format of
//! the shipped library `lightcloud`, which is described in
//! `crates/features/tyrant/src/lightcloud.luau`.
//!
//! | in LightCloud | here |
//! | --- | --- |
//! | `ll_NAME`: elements, each followed by `~` | `lc.list.{NAME}` |
//! | `_LCC.NAME`: a number | `lc.counter.{NAME}` |
//! | `_LCC.NAME_2009-12-31`: a number | `lc.day.{NAME}.2009-12-31` |
//! | any other key | the same |

use std::collections::HashSet;

use bytes::Bytes;

use super::keys::Pair;

/// The first byte of a list in the library's format.
const LIST_FORMAT: u8 = 1;
/// The end of a daily counter's name in LightCloud. Each `d` stands for a digit.
const DAY_SUFFIX: &[u8; 11] = b"_dddd-dd-dd";
/// Floating-point numbers below this size fit into an `i64`.
const COUNTER_LIMIT: f64 = 9.2e18;

/// Converts a list or a counter to the library's format. Other pairs stay as they are.
pub(super) fn converted(pair: Pair) -> Result<Pair, String> {
    if let Some(name) = name_after(&pair.key, b"ll_") {
        let key = library_key("list", name)?.into();
        let value = list(&pair.value);
        return Ok(Pair { key, value, ..pair });
    }

    if let Some(name) = name_after(&pair.key, b"_LCC.") {
        let Some(value) = counter(&pair.value) else {
            let key = pair.key.escape_ascii();
            return Err(format!(
                "{key} is a LightCloud counter, but its value is not a whole number; correct or \
                 delete the key in the source, and repeat the import"
            ));
        };
        let key = counter_key(name)?.into();
        return Ok(Pair { key, value, ..pair });
    }

    Ok(pair)
}

/// Returns the library's key for a counter. A name that ends with a date is one day of a daily
/// counter.
fn counter_key(name: &[u8]) -> Result<Vec<u8>, String> {
    match name.split_last_chunk::<{ DAY_SUFFIX.len() }>() {
        Some((daily_name, suffix)) if !daily_name.is_empty() && is_day_suffix(suffix) => {
            let [_underscore, date @ ..] = suffix;
            let mut key = library_key("day", daily_name)?;
            key.push(b'.');
            key.extend_from_slice(date);
            Ok(key)
        }
        _ => library_key("counter", name),
    }
}

/// Returns the name after a prefix; `None` if the key lacks the prefix, or nothing follows it.
fn name_after<'a>(key: &'a [u8], prefix: &[u8]) -> Option<&'a [u8]> {
    key.strip_prefix(prefix).filter(|name| !name.is_empty())
}

/// Returns the library's key for a name and a kind of data. The key is in the same shard as the
/// name: it has the name's hash tag or, if there is none, the whole name as its hash tag.
fn library_key(kind: &str, name: &[u8]) -> Result<Vec<u8>, String> {
    let has_hash_tag = cirrus_proto::routing::routing_key(name).len() < name.len();
    if has_hash_tag {
        return Ok([b"lc.", kind.as_bytes(), b":", name].concat());
    }

    // The brace would end the new hash tag too early.
    if name.contains(&b'}') {
        return Err(format!(
            "{}: the name of a LightCloud list or counter must not contain }}",
            name.escape_ascii()
        ));
    }
    Ok([b"lc.", kind.as_bytes(), b".{", name, b"}"].concat())
}

/// Converts a list, and removes duplicates. The library's lists have none, but some of LightCloud's
/// do because of a bug.
fn list(elements: &[u8]) -> Bytes {
    let mut seen = HashSet::new();
    let mut encoded = vec![LIST_FORMAT];
    for element in elements.split(|byte| *byte == b'~') {
        let is_new = seen.insert(element);
        if is_new && !element.is_empty() {
            // The length fits in four bytes, since a source refuses records of more than 200 MiB.
            encoded.extend((element.len() as u32).to_be_bytes());
            encoded.extend(element);
        }
    }
    encoded.into()
}

/// Converts a whole number. LightCloud wrote numbers of more than 14 digits as
/// `1.2345678901235e+16`.
fn counter(text: &[u8]) -> Option<Bytes> {
    let text = std::str::from_utf8(text).ok()?;
    if let Ok(whole) = text.parse::<i64>() {
        return Some(whole.to_string().into());
    }

    let number = text.parse::<f64>().ok()?;
    let fits_i64 = number.fract() == 0.0 && number.abs() < COUNTER_LIMIT;
    if !fits_i64 {
        return None;
    }
    Some((number as i64).to_string().into())
}

/// Returns whether the text has the form `_2009-12-31`.
fn is_day_suffix(text: &[u8; 11]) -> bool {
    text.iter().zip(DAY_SUFFIX).all(|(byte, form)| {
        if *form == b'd' {
            byte.is_ascii_digit()
        } else {
            byte == form
        }
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn convert(key: &'static str, value: &'static str) -> Result<(String, Vec<u8>), String> {
        let pair = converted(Pair {
            key: key.into(),
            value: value.into(),
            ..Pair::default()
        })?;
        Ok((
            String::from_utf8(pair.key.to_vec()).unwrap(),
            pair.value.to_vec(),
        ))
    }

    #[test]
    fn names_and_values_become_the_librarys() {
        for (key, value, new_key, new_value) in [
            ("ada", "a~b~", "ada", &b"a~b~"[..]),
            ("ll_", "a~", "ll_", b"a~"),
            (
                "ll_ada",
                "a~bc~a~",
                "lc.list.{ada}",
                b"\x01\0\0\0\x01a\0\0\0\x02bc",
            ),
            ("ll_ada", "", "lc.list.{ada}", b"\x01"),
            (
                "ll_{ada}.todo",
                "~a",
                "lc.list:{ada}.todo",
                b"\x01\0\0\0\x01a",
            ),
            ("_LCC.hits", "42", "lc.counter.{hits}", b"42"),
            (
                "_LCC.hits",
                "1.2345678901235e+16",
                "lc.counter.{hits}",
                b"12345678901235000",
            ),
            (
                "_LCC.hits_2009-12-31",
                "7",
                "lc.day.{hits}.2009-12-31",
                b"7",
            ),
            (
                "_LCC.hits_2009-12-3",
                "7",
                "lc.counter.{hits_2009-12-3}",
                b"7",
            ),
            ("_LCC._2009-12-31", "7", "lc.counter.{_2009-12-31}", b"7"),
        ] {
            assert_eq!(
                convert(key, value).unwrap(),
                (new_key.to_owned(), new_value.to_vec()),
                "{key}"
            );
        }
        assert!(
            convert("ll_a}b", "")
                .unwrap_err()
                .contains("must not contain }")
        );
        assert!(
            convert("_LCC.a", "many")
                .unwrap_err()
                .contains("_LCC.a is a LightCloud counter, but its value is not a whole number")
        );
        assert!(convert("_LCC.a", "1.5").is_err() && convert("_LCC.a", "nan").is_err());
    }
}
