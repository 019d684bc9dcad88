//! Protects small files against flipped bits. They would often still be readable, but say something
//! else: a node could believe that it belongs to another cluster.
//!
//! Most of these files are protobuf messages. Their checksum is a field, too, so that every version
//! can read them. It always comes last.

use prost::Message;

use crate::StorageError;

/// The encoded key of field 15,000,000 with the type `fixed32`. Messages that are stored in such
/// files must not use this field. Its number is large, so that a file without a checksum does not
/// seem to have one by chance.
const KEY: [u8; 4] = [0x85, 0x9c, 0x9c, 0x39];
const CHECKSUM_BYTES: usize = 4;

/// Encodes a message, followed by its checksum.
pub fn seal(message: &impl Message) -> Vec<u8> {
    let mut bytes = message.encode_to_vec();
    let crc = crc32c::crc32c(&bytes);
    bytes.extend(KEY);
    bytes.extend(crc.to_le_bytes());
    bytes
}

/// Decodes a message that [`seal`] has encoded. Files from earlier versions have no checksum.
///
/// # Errors
/// `Damaged` if the bytes do not match their checksum, or are no such message.
pub fn unseal<M: Message + Default>(bytes: &[u8]) -> Result<M, StorageError> {
    if let Some((sealed, crc)) = bytes.split_last_chunk::<CHECKSUM_BYTES>()
        && let Some(contents) = sealed.strip_suffix(&KEY)
        && crc32c::crc32c(contents).to_le_bytes() != *crc
    {
        return Err(StorageError::Damaged(
            "the contents do not match their checksum".to_owned(),
        ));
    }

    // The decoder skips the checksum as an unknown field.
    M::decode(bytes).map_err(|error| StorageError::Damaged(error.to_string()))
}

/// Appends a checksum to a short text.
pub(crate) fn seal_text(text: &str) -> String {
    format!("{text}{TEXT_KEY}{:08x}", crc32c::crc32c(text.as_bytes()))
}

const TEXT_KEY: &str = " crc32c=";

/// Returns a text that [`seal_text`] has sealed. Files from earlier versions have no checksum.
///
/// If a bit has flipped in the mark between the text and the checksum, the result contains all
/// three. Callers must refuse such a text.
pub(crate) fn unseal_text(bytes: &[u8]) -> Result<String, StorageError> {
    let sealed = String::from_utf8_lossy(bytes);
    let sealed = sealed.trim_end();
    let Some((text, _checksum)) = sealed.split_once(TEXT_KEY) else {
        return Ok(sealed.to_owned());
    };

    if seal_text(text) != sealed {
        return Err(StorageError::Damaged(format!(
            "{sealed:?} does not match its checksum"
        )));
    }
    Ok(text.to_owned())
}

#[cfg(test)]
mod tests {
    use cirrus_proto::internal::v1::NodeIdentity;

    use super::*;

    #[test]
    fn a_flipped_bit_is_noticed_wherever_it_is() {
        let identity = NodeIdentity {
            node_id: 3,
            cluster_id: "cluster".to_owned(),
            ..NodeIdentity::default()
        };
        let sealed = seal(&identity);
        assert_eq!(unseal::<NodeIdentity>(&sealed).unwrap(), identity);
        assert_eq!(
            unseal::<NodeIdentity>(&identity.encode_to_vec()).unwrap(),
            identity,
            "from an earlier version"
        );
        for bit in 0..sealed.len() * 8 {
            let mut damaged = sealed.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let read = unseal::<NodeIdentity>(&damaged);
            // If the checksum's own key is damaged, the file looks like one without a checksum. Its
            // contents are right.
            assert!(
                read.is_err() || read.as_ref() == Ok(&identity),
                "bit {bit}: {read:?}"
            );
        }
    }

    #[test]
    fn a_flipped_bit_never_makes_one_number_of_another() {
        assert_eq!(unseal_text(b"1\n").unwrap(), "1", "from an earlier version");
        let sealed = seal_text("1").into_bytes();
        assert_eq!(unseal_text(&sealed).unwrap(), "1");
        for bit in 0..sealed.len() * 8 {
            let mut damaged = sealed.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let number = unseal_text(&damaged)
                .ok()
                .and_then(|text| text.parse::<u64>().ok());
            assert!(number.is_none(), "bit {bit}: {number:?}");
        }
    }
}
