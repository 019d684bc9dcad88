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
pub(crate) struct Handshake {
    pub(crate) backend: Option<Arc<dyn Backend>>,
    pub(crate) resp3: Option<bool>,
    pub(crate) client_name: Option<String>,
}

impl Handshake {
    /// Verifies the credentials, if the command has any.
    pub(crate) async fn read(command: &Command, login: &dyn Login) -> Result<Handshake, Error> {
        let options = match command.spec.name {
            "auth" => Options::parse_auth(command.arguments())?,
            "hello" => Options::parse_hello(command.arguments())?,
            _ => Options::default(),
        };

        let backend = match options.credentials {
            Some(credentials) => Some(credentials.verify(login).await?),
            None => None,
        };
        Ok(Handshake {
            backend,
            resp3: options.resp3,
            client_name: options.client_name,
        })
    }
}

#[derive(Default)]
struct Options<'a> {
    credentials: Option<Credentials<'a>>,
    resp3: Option<bool>,
    client_name: Option<String>,
}

impl<'a> Options<'a> {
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
        Ok(Options {
            credentials: Some(credentials),
            ..Options::default()
        })
    }

    /// `HELLO [version [AUTH name password] [SETNAME name]]`
    fn parse_hello(arguments: &'a [Bytes]) -> Result<Self, Error> {
        let mut options = Options::default();
        let Some((version, rest)) = arguments.split_first() else {
            return Ok(options);
        };

        options.resp3 = match integer(version) {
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
                    options.credentials = Some(Credentials { name, password });
                }
                "setname" if !remaining.is_empty() => {
                    let name = client_commands::parse_name(words.value()?)?;
                    options.client_name = Some(name);
                }
                _ => return fail(format!("Syntax error in HELLO option '{keyword}'")),
            }
        }
        Ok(options)
    }
}

struct Credentials<'a> {
    name: &'a [u8],
    password: &'a [u8],
}

impl Credentials<'_> {
    async fn verify(self, login: &dyn Login) -> Result<Arc<dyn Backend>, Error> {
        match login.log_in(Some([self.name, self.password])).await {
            Ok(backend) => Ok(backend),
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
