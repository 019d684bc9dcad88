//! Says whose code is about to run.

use cirrus_diagnosis::printable;
use cirrus_proto::Principal;
use cirrus_proto::internal::v1::{Caller, CallerKind, Fingerprints};
use cirrus_proto::name::ProcedureName;
use cirrus_proto::v1::{CallRequest, SqlStatement};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

/// The fingerprint of the cluster itself.
pub(crate) const NO_CALLER: u64 = 0;

/// Work that runs users' code. It only borrows, and nothing is hashed unless there is an incident.
#[derive(Clone, Copy, Debug)]
pub struct Suspect<'a> {
    /// What runs.
    pub code: Code<'a>,
    /// For whom it runs. A timer, for example, is the cluster's own work.
    pub principal: Principal<'a>,
    /// The owner of the data; empty if there is no single one.
    pub user: &'a [u8],
}

/// The ways in which users' code gets to run.
#[derive(Clone, Copy, Debug)]
pub enum Code<'a> {
    /// A client's call of a procedure.
    Call(&'a CallRequest),
    /// The name of the procedure that a timer, a message or a schedule calls.
    Handler(&'a str),
    /// A client's SQL. The statements are empty if they do not say all, as for an import or in a
    /// transaction.
    Sql(&'a [SqlStatement]),
    /// A script of Redis: its digest, or its function's name.
    Script(&'a [u8]),
    /// The dbname of a database that is upgraded in the background.
    Upgrade(&'a str),
    /// The source of a library, or an encoded schema, that is being checked.
    Definition(&'a [u8]),
}

impl<'a> Suspect<'a> {
    /// Describes the check of a library or a schema.
    pub fn definition(source: &'a [u8]) -> Suspect<'a> {
        Suspect {
            code: Code::Definition(source),
            principal: Principal::Cluster,
            user: b"",
        }
    }

    /// Whether the caller has chosen the code, and not only the data on which it runs.
    pub(crate) fn is_callers_code(&self) -> bool {
        let is_sent = match self.code {
            Code::Call(request) => request.eval.is_some(),
            Code::Sql(_) | Code::Script(_) => true,
            Code::Handler(_) | Code::Upgrade(_) | Code::Definition(_) => false,
        };
        is_sent && matches!(self.principal, Principal::Client(_))
    }

    /// Returns hashes that are the same on all nodes, and for all tokens that reach the same data.
    pub fn fingerprints(&self) -> Fingerprints {
        let subject = match self.code {
            // A definition has no user, and most of Redis's keys have the same one. The source
            // takes the user's place, so that other sources still run.
            Code::Definition(source) | Code::Script(source) => source,
            _ => self.user,
        };
        let (caller, end_users) = match self.principal {
            Principal::Client(caller) => (caller_hash(caller), end_users_hash(caller)),
            Principal::Cluster => (NO_CALLER, None),
        };
        Fingerprints {
            code: hash(&[self.code.name().as_bytes()]),
            request: self.code.request_hash(),
            subject: hash(&[subject]),
            caller,
            end_users,
        }
    }
}

impl Code<'_> {
    /// Names the kind of code. An incident only blocks code with the same name.
    pub(crate) fn name(&self) -> String {
        match self {
            Code::Call(request) => format!("procedure {}", without_version(&request.procedure)),
            Code::Handler(procedure) => format!("handler {}", without_version(procedure)),
            Code::Sql(_) => "SQL".to_owned(),
            Code::Script(_) => "a Redis script".to_owned(),
            Code::Upgrade(dbname) => format!("the upgrade of {}", printable(dbname.as_bytes())),
            Code::Definition(_) => "the check of a library or schema".to_owned(),
        }
    }

    /// Names the Lua code that runs, if any.
    pub(crate) fn procedure(&self) -> Option<String> {
        match self {
            Code::Call(request) => Some(without_version(&request.procedure)),
            Code::Handler(procedure) => Some(without_version(procedure)),
            Code::Script(name) => Some(format!("redis:{}", printable(name))),
            Code::Sql(_) | Code::Upgrade(_) | Code::Definition(_) => None,
        }
    }

    /// Hashes what the client has sent, without the keys and the database.
    fn request_hash(&self) -> Option<u64> {
        match self {
            Code::Call(CallRequest {
                eval: Some(code), ..
            }) => Some(hash(&[code.source.as_bytes()])),
            // Without arguments, only the user's data can have caused a crash that other users do
            // not have.
            Code::Call(request) if request.args.is_empty() && request.values.is_empty() => None,
            Code::Call(CallRequest { args, values, .. }) => {
                let arguments = CallRequest {
                    args: args.clone(),
                    values: values.clone(),
                    ..Default::default()
                };
                Some(hash(&[arguments.encode_to_vec()]))
            }
            Code::Sql([])
            | Code::Script(_)
            | Code::Handler(_)
            | Code::Upgrade(_)
            | Code::Definition(_) => None,
            Code::Sql(statements) => {
                let encoded: Vec<_> = statements.iter().map(SqlStatement::encode_to_vec).collect();
                Some(hash(&encoded))
            }
        }
    }
}

fn caller_hash(caller: &Caller) -> u64 {
    hash(&[
        &caller.kind.to_le_bytes()[..],
        &caller.name,
        &caller.only_user,
    ])
}

/// Identifies the group of end users to which a caller belongs: all who have signed up in the same
/// way. Returns `None` if a stranger cannot become such a caller.
fn end_users_hash(caller: &Caller) -> Option<u64> {
    if caller.kind() == CallerKind::Jwt {
        return Some(hash(&[b"jwt"]));
    }
    if caller.only_user.is_empty() {
        return None;
    }
    // An account gives its end users tokens that reach only one user each.
    Some(hash(&[&b"account"[..], &caller.name[..]]))
}

fn without_version(procedure: &str) -> String {
    match ProcedureName::parse(procedure) {
        Ok(name) => format!(
            "{}.{}",
            printable(name.library.as_bytes()),
            printable(name.function.as_bytes())
        ),
        // The call will fail for its name.
        Err(_) => printable(procedure.as_bytes()),
    }
}

/// Hashes the parts with their lengths, so that moving a border between them changes the result.
fn hash(parts: &[impl AsRef<[u8]>]) -> u64 {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update((part.as_ref().len() as u64).to_le_bytes());
        hasher.update(part);
    }
    let digest = hasher.finalize();
    u64::from_le_bytes(*digest.first_chunk().expect("a digest has 32 bytes"))
}
