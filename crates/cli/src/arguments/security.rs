//! The arguments of the commands for certificates, roles, tokens, quotas, keys and the audit log.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::moments::{parse, parse_ttl};

/// These are commands of `cirrus` itself.
#[derive(Debug, Subcommand)]
pub(crate) enum SecurityCommand {
    /// Create, issue and rotate certificates.
    #[command(subcommand)]
    Cert(CertCommand),
    /// Invite a node to a cluster with TLS.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Say what callers and libraries may do.
    #[command(subcommand)]
    Role(RoleCommand),
    /// Manage those who may call the cluster.
    #[command(subcommand)]
    Account(AccountCommand),
    /// Create and revoke tokens.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Show who you are, and what would be decided by which rule.
    #[command(subcommand)]
    Auth(AuthCommand),
    /// Show who did what, and how it was decided.
    #[command(subcommand)]
    Audit(AuditCommand),
    /// Limit what single users may store and run.
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// Show what the largest and the busiest users take, and their quotas.
    Usage {
        /// Show only this user.
        #[arg(value_parser = super::non_empty())]
        user: Option<OsString>,
    },
    /// Show and rotate the keys that encrypt the data at rest.
    #[command(subcommand)]
    Key(KeyCommand),
    /// Destroy users' keys, and with them their data in every log, snapshot and backup. This cannot
    /// be undone.
    EraseUser {
        /// The users, without braces.
        #[arg(required = true)]
        users: Vec<OsString>,
        /// Do not ask. Scripts need this.
        #[arg(long)]
        yes: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertCommand {
    /// Create a new cluster's authority, with certificates for its first nodes and for the account
    /// `admin`.
    Init {
        /// Gets a directory for each node, and one for `admin`.
        #[arg(default_value = "cirrus-certs")]
        directory: PathBuf,
        /// The number of nodes, whose ids count from 1. Further ones can be invited.
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=100))]
        nodes: u64,
        /// Succeed, and change nothing, if the directory has the certificates from an earlier run.
        #[arg(long, alias = "if-missing")]
        if_absent: bool,
    },
    /// Get a client certificate for an account.
    Issue {
        account: String,
        /// The directory for it, which the client then names in CIRRUS_CREDENTIALS.
        directory: PathBuf,
        /// How long it is valid.
        #[arg(long, value_name = "DURATION", default_value = "365d", value_parser = parse_ttl)]
        ttl: u64,
    },
    /// Show the nodes' certificates.
    Status,
    /// Change to a new authority. Earlier certificates and tokens stay valid until you run this
    /// with --finish.
    Rotate {
        /// Stop trusting the previous authority. Give all clients new certificates or tokens first.
        #[arg(long)]
        finish: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Print an invitation, with which one `cirrus serve --join … --invitation …` gets its
    /// certificate.
    Invite {
        /// The id of the new node, or of one that has lost its certificate.
        #[arg(long, alias = "id", value_name = "ID")]
        node_id: u64,
        /// How long the invitation can be used.
        #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_ttl)]
        ttl: u64,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum RoleCommand {
    /// Create a role, or replace its rules.
    #[command(after_help = RULES)]
    Set {
        name: String,
        /// Each in quotes, such as 'allow read,write prefix=orders/'.
        #[arg(required = true)]
        rules: Vec<String>,
    },
    /// List the roles, and the libraries that have some.
    List,
    /// Delete a role that nobody has.
    Delete { name: String },
    /// Set the roles with which a library's procedures run. Without roles, it returns to the
    /// built-in role `procedure`.
    Library { library: String, roles: Vec<String> },
}

const RULES: &str = "\
A rule is: allow|deny ACTION[,ACTION…] [prefix=P] [user=U] [dbname=D] \
[procedure=LIBRARY[.FUNCTION]]
Actions on data: read, write, call. \
Administration: upload, schema, cluster, backup, access, audit. Or: all.
read and write include SQL, unless you add 'deny sql' or 'deny ddl'. \
Redis's scripts need 'allow call procedure=redis.eval'.
user=$self stands for the caller's name. Deny beats allow, and no rule means no.";

#[derive(Debug, Subcommand)]
pub(crate) enum AccountCommand {
    /// Create an account, or change its roles or its password.
    Set {
        name: String,
        /// Replace its roles. '' removes all.
        #[arg(long, value_delimiter = ',', value_name = "ROLE,…")]
        roles: Option<Vec<String>>,
        /// Read a password from standard input. An empty one removes the password.
        #[arg(long)]
        password_stdin: bool,
    },
    /// List the accounts.
    List,
    /// Delete an account, and with it all its credentials.
    Delete { name: String },
    /// Void all tokens and issued certificates of an account. Its password stays.
    Revoke { name: String },
}

#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Print a token with your rights, or with less. Clients read it from CIRRUS_TOKEN.
    Create(TokenArgs),
    /// Void a token, and all that were derived from it.
    Revoke {
        /// The token, or its id.
        token: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct TokenArgs {
    /// Create it for another account. This needs the right `access`.
    #[arg(long)]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) account: Option<String>,
    /// How long it is valid, at most 30 days.
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_ttl)]
    pub(crate) ttl: u64,
    /// Let it reach only this user's keys and databases.
    #[arg(long, value_name = "USER")]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) only_user: Option<String>,
    /// Let it only read, and call read-only procedures.
    #[arg(long)]
    pub(crate) read_only: bool,
    /// Let only these of the account's roles allow something.
    #[arg(long, value_delimiter = ',', value_name = "ROLE,…")]
    pub(crate) only_roles: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum AuthCommand {
    /// Show the name and the roles that the cluster sees for your credentials.
    Whoami,
    /// Say what would be decided, and by which rule; exit 1 if it would be denied.
    Test {
        /// A token, or the name of an account.
        who: String,
        /// get|put|delete|incr KEY, scan|watch PREFIX, query|exec|ddl USER/DBNAME, call PROCEDURE
        /// KEY, or an action such as backup.
        #[arg(required = true, num_args = 1..=3)]
        request: Vec<OsString>,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum AuditCommand {
    /// Print the decisions of all nodes as they are made, until you press Ctrl-C.
    Follow {
        /// Print only what was denied.
        #[arg(long)]
        denied: bool,
        /// Begin with the kept decisions from this time on, such as '1 hour ago'.
        #[arg(long, value_name = "TIME", value_parser = parse)]
        since: Option<u64>,
        /// End after the kept decisions.
        #[arg(long, requires = "since")]
        until_now: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// Replace a quota. What you leave out is not limited.
    Set {
        #[command(flatten)]
        whose: QuotaUser,
        #[command(flatten)]
        limits: QuotaLimits,
    },
    /// List the quotas.
    List,
    /// Remove a quota.
    Delete(QuotaUser),
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct QuotaUser {
    /// The user, without braces.
    #[arg(value_parser = parse_user)]
    pub(crate) user: Option<String>,
    /// Every user without a quota of its own.
    #[arg(long)]
    pub(crate) every_user: bool,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub(crate) struct QuotaLimits {
    /// The size of the user's keys, values and databases, such as 500MB or 2GiB.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub(crate) bytes: Option<u64>,
    /// The number of requests that the user may make each second.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) requests_per_second: Option<u32>,
    /// The time for procedures and SQL, in percent of one processor.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) cpu_percent: Option<u32>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Show each node's key ring; exit 1 if one is not current, or a cluster key is abandoned.
    Status,
    /// Make every node wrap its key ring under a new cluster key, and destroy the old one.
    Rotate,
    /// Stop listing an abandoned cluster key, after you have destroyed it.
    Forget {
        /// The key's id, as `cirrus key status` shows it.
        id: String,
    },
}

fn parse_user(text: &str) -> Result<String, String> {
    if text.is_empty() || text.contains(['{', '}']) {
        Err("write a user's name, without braces".to_owned())
    } else {
        Ok(text.to_owned())
    }
}

/// Converts a size above 0 to bytes. In a quota, 0 would mean that there is no limit.
fn parse_size(text: &str) -> Result<u64, String> {
    match size_in_bytes(text) {
        Some(bytes) if bytes > 0 => Ok(bytes),
        _ => Err("write a whole number above 0 and a unit, such as 500MB or 2GiB".to_owned()),
    }
}

/// Returns `None` if the text is not a number with a known unit, or if the size overflows.
fn size_in_bytes(text: &str) -> Option<u64> {
    let unit_start = text
        .find(|letter: char| !letter.is_ascii_digit())
        .unwrap_or(text.len());
    let (digits, unit) = text.split_at(unit_start);

    let number: u64 = digits.parse().ok()?;
    let unit_bytes: u64 = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "kb" => 1000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        "kib" => 1 << 10,
        "mib" => 1 << 20,
        "gib" => 1 << 30,
        "tib" => 1 << 40,
        _ => return None,
    };
    number.checked_mul(unit_bytes)
}
