//! Reads AUTH and HELLO.

use std::sync::Arc;

use bytes::Bytes;
use cirrus_proto::Reason;
use cirrus_redis_commands::arguments::{Words, integer};
use cirrus_redis_commands::{Error, fail};

use crate::backend::{Backend, Login};
use crate::client_commands;
use crate::command::Command;

/// What a command changes about its connection. Any command but AUTH and HELLO changes nothing.
#[derive(Default)]
pub(crate) struct Handshake<'a> {
    credentials: Option<Credentials<'a>>,
    pub(crate) resp3: Option<bool>,
    pub(crate) client_name: Option<String>,
}

struct Credentials<'a> {
    name: &'a [u8],
    password: &'a [u8],
}

impl<'a> Handshake<'a> {
    pub(crate) fn parse(command: &'a Command) -> Result<Self, Error> {
        match command.spec.name {
            "auth" => Handshake::parse_auth(command.arguments()),
            "hello" => Handshake::parse_hello(command.arguments()),
            _ => Ok(Handshake::default()),
        }
    }

    /// `AUTH [name] password`
    fn parse_auth(arguments: &'a [Bytes]) -> Result<Self, Error> {
        let credentials = match arguments {
            [password] => Credentials {
                name: b"default",
                password,
            },
            [name, password] => Credentials { name, password },
            _ => return Err(Error::SYNTAX),
        };
        Ok(Handshake {
            credentials: Some(credentials),
            ..Handshake::default()
        })
    }

    /// `HELLO [version [AUTH name password] [SETNAME name]]`
    fn parse_hello(arguments: &'a [Bytes]) -> Result<Self, Error> {
        let mut handshake = Handshake::default();
        let Some((version, rest)) = arguments.split_first() else {
            return Ok(handshake);
        };

        handshake.resp3 = match integer(version) {
            Ok(2) => Some(false),
            Ok(3) => Some(true),
            Ok(_) => return Err(Error::Reply("NOPROTO unsupported protocol version".into())),
            Err(_) => return fail("Protocol version is not an integer or out of range"),
        };

        let mut words = Words(rest);
        while let Some(keyword) = words.keyword() {
            let Words(remaining) = words;
            match keyword.as_str() {
                "auth" if remaining.len() >= 2 => {
                    let name = words.value()?;
                    let password = words.value()?;
                    handshake.credentials = Some(Credentials { name, password });
                }
                "setname" if !remaining.is_empty() => {
                    let name = client_commands::parse_name(words.value()?)?;
                    handshake.client_name = Some(name);
                }
                _ => return fail(format!("Syntax error in HELLO option '{keyword}'")),
            }
        }
        Ok(handshake)
    }

    /// Verifies the credentials. Returns `None` if the command has none.
    pub(crate) async fn verify(
        &self,
        login: &dyn Login,
    ) -> Result<Option<Arc<dyn Backend>>, Error> {
        let Some(Credentials { name, password }) = self.credentials else {
            return Ok(None);
        };

        match login.log_in(Some([name, password])).await {
            Ok(backend) => Ok(Some(backend)),
            Err(failure) if failure.reason == Reason::Unauthenticated => {
                let text = format!(
                    "WRONGPASS invalid username-password pair or user is disabled. ({})",
                    failure.message
                );
                Err(Error::Reply(text.into()))
            }
            Err(failure) => Err(failure.into()),
        }
    }
}
