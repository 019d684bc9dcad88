//! Hashes passwords with Argon2id. Each call takes 19 MiB and tens of milliseconds, so it needs a
//! thread for blocking work.

use argon2::{Argon2, PasswordHash, PasswordHasher as _, PasswordVerifier as _};
use cirrus_proto::Failure;

const BYTES: std::ops::RangeInclusive<usize> = 8..=1024;

/// Returns a password's hash, with a random salt.
///
/// # Errors
/// INVALID_FIELD if the password is too short or too long.
pub fn hash(password: &str) -> Result<String, Failure> {
    if !BYTES.contains(&password.len()) {
        let problem = format!(
            "must have {} to {} bytes, not {}",
            BYTES.start(),
            BYTES.end(),
            password.len()
        );
        return Err(Failure::invalid_field("password", problem));
    }
    let salt = rand::random::<[u8; 16]>();
    Ok(Argon2::default()
        .hash_password_with_salt(password.as_bytes(), &salt)
        .map_err(Failure::internal)?
        .to_string())
}

/// Whether a password has this hash. Without a hash, this takes just as long, so the time does not
/// show which accounts exist.
pub fn matches(password: &str, stored: &str) -> bool {
    match PasswordHash::new(stored) {
        Ok(stored) => Argon2::default()
            .verify_password(password.as_bytes(), &stored)
            .is_ok(),
        Err(_) => {
            drop(hash("only takes time"));
            false
        }
    }
}
