//! Reads AUTH and HELLO.

use std::sync::Arc;

use cirrus_proto::Reason;
use cirrus_redis_commands::arguments::{Words, integer};
use cirrus_redis_commands::{Error, fail};

use crate::backend::{Backend, Login};
use crate::client_commands;
use crate::command::Command;

#[derive(Default)]
pub(crate) struct Handshake {
    pub(crate) backend: Option<Arc<dyn Backend>>,
    pub(crate) resp3: Option<bool>,
    pub(crate) name: Option<String>,
}

impl Handshake {
    /// Verifies the credentials, if the command has any.
    pub(crate) async fn read(command: &Command, login: &dyn Login) -> Result<Handshake, Error> {
        let mut handshake = Handshake::default();
        let mut secret = None;
        match (command.spec.name, &command.words[1..]) {
            ("auth", [token]) => secret = Some([&b"default"[..], token]),
            ("auth", [account, password]) => secret = Some([account, password]),
            ("auth", _) => return Err(Error::SYNTAX),
            ("hello", [version, options @ ..]) => {
                handshake.resp3 = match integer(version)
                    .or_else(|_| fail("Protocol version is not an integer or out of range"))?
                {
                    version @ (2 | 3) => Some(version == 3),
                    _ => return Err(Error::Reply("NOPROTO unsupported protocol version".into())),
                };
                let mut words = Words(options);
                while let Some(keyword) = words.keyword() {
                    match (&*keyword, words.0.len()) {
                        ("auth", 2..) => secret = Some([words.value()?, words.value()?]),
                        ("setname", 1..) => {
                            handshake.name = Some(client_commands::name(words.value()?)?)
                        }
                        _ => return fail(format!("Syntax error in HELLO option '{keyword}'")),
                    }
                }
            }
            _ => {}
        }
        if secret.is_some() {
            handshake.backend = Some(login.log_in(secret).await.map_err(|failure| {
                match failure.reason {
                    Reason::Unauthenticated => Error::Reply(
                        format!(
                            "WRONGPASS invalid username-password pair or user is disabled. ({})",
                            failure.message
                        )
                        .into(),
                    ),
                    _ => failure.into(),
                }
            })?);
        }
        Ok(handshake)
    }
}
