//! Invitations: texts with which a new node recognises the cluster, and gets its certificate from
//! it.

use std::io;

use base64::Engine as _;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use cirrus_proto::internal::v1::Invitation;
use prost::Message as _;

use crate::certificate::certificates;
use crate::{Authority, invalid};

const PREFIX: &str = "cirrus_invitation_";
const PEM_LINE_BYTES: usize = 48;

/// Returns the text of an invitation.
///
/// # Errors
/// If the authority's certificates are unreadable.
pub fn encode(authority: &Authority, node_id: u64, secret: &[u8]) -> io::Result<String> {
    let authorities = certificates(&authority.trusted())?
        .iter()
        .map(|der| der.to_vec().into())
        .collect();
    let invitation = Invitation {
        node_id,
        secret: secret.to_vec().into(),
        authorities,
    };
    Ok(format!(
        "{PREFIX}{}",
        BASE64_URL_SAFE_NO_PAD.encode(invitation.encode_to_vec())
    ))
}

/// Reads the text of an invitation.
///
/// # Errors
/// If the text is none. The message does not repeat it.
pub fn decode(text: &str) -> io::Result<Invitation> {
    let incomplete = || {
        invalid(format!(
            "the invitation is incomplete or invalid; copy the whole invitation that `cirrus node \
             invite` prints, which begins with {PREFIX}"
        ))
    };

    let encoded = text.trim().strip_prefix(PREFIX).ok_or_else(incomplete)?;
    let bytes = BASE64_URL_SAFE_NO_PAD
        .decode(encoded)
        .map_err(|_| incomplete())?;
    let invitation = Invitation::decode(&bytes[..]).map_err(|_| incomplete())?;

    // A message that was cut off between two fields still decodes.
    if invitation.node_id == 0 || invitation.authorities.is_empty() {
        return Err(incomplete());
    }
    Ok(invitation)
}

/// Returns the authorities that an invited node trusts, as PEM.
pub fn authorities(invitation: &Invitation) -> String {
    let pem = |der: &[u8]| {
        let lines: String = der
            .chunks(PEM_LINE_BYTES)
            .map(|line| BASE64_STANDARD.encode(line) + "\n")
            .collect();
        format!("-----BEGIN CERTIFICATE-----\n{lines}-----END CERTIFICATE-----\n")
    };
    invitation.authorities.iter().map(|der| pem(der)).collect()
}
