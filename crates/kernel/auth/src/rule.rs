//! Rules: `allow|deny ACTION[,ACTION…] [prefix=P] [user=U] [dbname=D]
//! [procedure=LIBRARY[.FUNCTION]]`. All conditions must hold.

use std::fmt;

use cirrus_proto::name::{ProcedureName, is_name};
use cirrus_proto::routing::routing_key;
use percent_encoding::percent_decode_str;

/// Maximum length of a rule, in bytes.
const RULE_BYTES_MAX: usize = 1024;
/// Longer keys are cut in messages.
const SHOWN_BYTES_MAX: usize = 200;
/// The name by which rules allow or deny Redis's scripts and functions.
pub const SCRIPT_PROCEDURE: &str = "redis.eval";
/// What the keys begin with under which Redis's functions are stored.
pub const FUNCTIONS_PREFIX: &[u8] = b"redis/functions";

/// What a caller wants to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Read keys and databases, also in the past, and watch them.
    Read,
    /// Change keys and databases.
    Write,
    /// Call a procedure.
    Call,
    /// Send SQL text.
    Sql,
    /// Change a database's tables and other objects, also by importing or removing it.
    Ddl,
    /// Manage libraries and schedules, and see their sources, logs and running calls.
    Upload,
    /// Manage schemas.
    Schema,
    /// Manage nodes, shards and settings.
    Cluster,
    /// Back up and restore.
    Backup,
    /// Manage roles, accounts, certificates and keys.
    Access,
    /// Read the audit log.
    Audit,
}

pub(crate) const ACTIONS: [(&str, Action); 11] = [
    ("read", Action::Read),
    ("write", Action::Write),
    ("call", Action::Call),
    ("sql", Action::Sql),
    ("ddl", Action::Ddl),
    ("upload", Action::Upload),
    ("schema", Action::Schema),
    ("cluster", Action::Cluster),
    ("backup", Action::Backup),
    ("access", Action::Access),
    ("audit", Action::Audit),
];
/// The bits of the actions that concern data. Only these have conditions.
const ON_DATA: u16 = Action::Read.bit() | Action::Write.bit() | Action::Call.bit() | IMPLIED;
/// The bits of the actions that come with `read` and `write`, unless a rule denies them.
const IMPLIED: u16 = Action::Sql.bit() | Action::Ddl.bit();

impl Action {
    /// Returns the action with this name.
    ///
    /// # Errors
    /// The message lists all names.
    pub fn parse(name: &str) -> Result<Action, String> {
        ACTIONS
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, action)| *action)
            .ok_or_else(|| {
                format!(
                    "{:?} is not a permission; the permissions are {}",
                    format!("{name:.40}"),
                    ACTIONS.map(|(name, _)| name).join(", ")
                )
            })
    }

    /// Returns the name that rules use.
    pub fn name(self) -> &'static str {
        ACTIONS[self as usize].0
    }

    /// Whether this is an administrator's action.
    pub fn is_administration(self) -> bool {
        self.bit() & ON_DATA == 0
    }

    /// Whether the action comes with `read` and `write`, unless a rule denies it. A request always
    /// needs one of these, too.
    pub fn is_implied(self) -> bool {
        self.bit() & IMPLIED != 0
    }

    const fn bit(self) -> u16 {
        1 << self as u16
    }
}

/// What an action concerns.
#[derive(Clone, Copy, Debug)]
pub enum Resource<'a> {
    /// One key.
    Key(&'a [u8]),
    /// The keys with a prefix. Whoever serves the request must leave out the single keys that are
    /// denied.
    Prefix(&'a [u8]),
    /// A user's keys and databases. The same holds here.
    User(&'a [u8]),
    /// All data of one user, or of all users. A rule that may deny any part of it denies the whole.
    AllData(Option<&'a [u8]>),
    /// One database, by its user and its dbname.
    Database(&'a [u8], &'a str),
    /// The databases of all users, with one dbname or with any.
    Databases(Option<&'a str>),
    /// A call with one of its keys.
    Call {
        /// As the request names it.
        procedure: &'a str,
        /// The key.
        key: &'a [u8],
        /// Whether the call cannot write.
        read_only: bool,
    },
    /// Calls of this procedure with any key. A rule that may deny one of them denies all.
    CallWithAnyKey(&'a str),
    /// Redis's scripts and functions, in a request with this key.
    Script(&'a [u8]),
    /// An operator's request to evaluate Lua code.
    Eval {
        /// The call's key.
        key: &'a [u8],
        /// Whether the code's writes are discarded.
        dry_run: bool,
    },
    /// An administrator's request, in words.
    Request(&'a str),
}

impl fmt::Display for Resource<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = |bytes: &[u8]| {
            let more = if bytes.len() > SHOWN_BYTES_MAX {
                "…"
            } else {
                ""
            };
            format!(
                "{}{more}",
                bytes[..bytes.len().min(SHOWN_BYTES_MAX)].escape_ascii()
            )
        };
        // The hash tag of a long key may be in the part that is cut off.
        let shown_key = |key: &[u8]| match routing_key(key) {
            user if key.len() > SHOWN_BYTES_MAX && user != key => {
                format!("{} of user {}", shown(key), shown(user))
            }
            _ => shown(key),
        };
        match self {
            Resource::Key(key) => write!(f, "key {}", shown_key(key)),
            Resource::Prefix([]) => f.write_str("all keys"),
            Resource::Prefix(prefix) => write!(f, "prefix {}", shown_key(prefix)),
            Resource::User(user) => write!(f, "user {}", shown(user)),
            Resource::AllData(Some(user)) => write!(f, "all data of user {}", shown(user)),
            Resource::AllData(None) => f.write_str("all data"),
            Resource::Database(user, dbname) => {
                write!(f, "database {}/{}", shown(user), shown(dbname.as_bytes()))
            }
            Resource::Databases(dbname) => {
                write!(f, "databases */{}", shown(dbname.unwrap_or("*").as_bytes()))
            }
            Resource::Call { procedure, key, .. } => {
                write!(
                    f,
                    "{} with key {}",
                    shown(procedure.as_bytes()),
                    shown_key(key)
                )
            }
            Resource::CallWithAnyKey(procedure) => {
                write!(f, "{} with any key", shown(procedure.as_bytes()))
            }
            Resource::Script(key) => write!(f, "{SCRIPT_PROCEDURE} with key {}", shown_key(key)),
            Resource::Eval { key, dry_run } => {
                let mode = if *dry_run { " as a dry run" } else { "" };
                write!(f, "Lua code for eval with key {}{mode}", shown_key(key))
            }
            Resource::Request(request) => f.write_str(&shown(request.as_bytes())),
        }
    }
}

impl<'a> Resource<'a> {
    /// Returns the user who owns all of the resource, if there is one.
    pub fn user(&self) -> Option<&'a [u8]> {
        match *self {
            Resource::Key(key) | Resource::Script(key) | Resource::Call { key, .. } => {
                Some(routing_key(key))
            }
            // Without a complete hash tag, longer keys belong to other users.
            Resource::Prefix(prefix) => {
                Some(routing_key(prefix)).filter(|tag| tag.len() < prefix.len())
            }
            Resource::User(user) | Resource::Database(user, _) => Some(user),
            Resource::AllData(user) => user,
            Resource::Databases(_)
            | Resource::CallWithAnyKey(_)
            | Resource::Eval { .. }
            | Resource::Request(_) => None,
        }
    }
}

/// The users for which the variables of a rule stand.
#[derive(Clone, Copy)]
pub(crate) struct Variables<'a> {
    /// `$self`: the caller's name.
    pub(crate) caller: Option<&'a [u8]>,
    /// `$call`: the users of a running call's keys.
    pub(crate) of_call: &'a [&'a [u8]],
}

#[derive(Clone, Debug)]
enum User {
    Named(Vec<u8>),
    Caller,
    OfCall,
}

impl User {
    /// Reads the value of `user=`.
    fn parse(value: &str) -> Result<User, String> {
        match value {
            "$self" => Ok(User::Caller),
            "$call" => Ok(User::OfCall),
            _ if value.contains(['{', '}']) => {
                Err("write the name after user= without braces: ada, not {ada}".to_owned())
            }
            _ => Ok(User::Named(percent_decode_str(value).collect())),
        }
    }
}

/// The procedures that a rule names.
#[derive(Clone, Debug)]
struct Procedures {
    library: String,
    /// `None` stands for all of the library's functions.
    function: Option<String>,
}

impl Procedures {
    /// Reads the value of `procedure=`.
    fn parse(value: &str) -> Result<Procedures, String> {
        let (library, function) = match value.split_once('.') {
            Some((library, function)) => (library, Some(function.to_owned())),
            None => (value, None),
        };
        if !is_name(library) {
            return Err(format!(
                "{library:?} is not a valid library name; use 1 to 64 letters, digits, '_' or '-'"
            ));
        }
        Ok(Procedures {
            library: library.to_owned(),
            function,
        })
    }
}

/// A parsed rule.
#[derive(Clone, Debug)]
pub struct Rule {
    pub(crate) text: String,
    pub(crate) denies: bool,
    actions: u16,
    prefix: Option<Vec<u8>>,
    user: Option<User>,
    dbname: Option<String>,
    procedure: Option<Procedures>,
}

impl Rule {
    /// Reads a rule.
    ///
    /// # Errors
    /// The message says what is wrong.
    pub fn parse(text: &str) -> Result<Rule, String> {
        if text.len() > RULE_BYTES_MAX {
            return Err(format!(
                "a rule has {} bytes, above the limit of {RULE_BYTES_MAX}",
                text.len()
            ));
        }
        Rule::read(text).map_err(|problem| format!("{text:?}: {problem}"))
    }

    fn read(text: &str) -> Result<Rule, String> {
        let words: Vec<&str> = text.split_whitespace().collect();
        let [effect @ ("allow" | "deny"), actions, conditions @ ..] = &words[..] else {
            return Err(
                "a rule must have allow or deny, a list of permissions, and optional conditions, \
                 such as \"allow read,write prefix=orders/\""
                    .into(),
            );
        };
        if text.contains(|letter: char| letter.is_control() && !letter.is_whitespace()) {
            return Err("control characters must be percent-encoded, as %XX".to_owned());
        }
        let is_all = *actions == "all";
        let mut actions = match *actions {
            "all" if conditions.is_empty() => u16::MAX,
            "all" => ON_DATA,
            names => names.split(',').try_fold(0, |bits, name| {
                Action::parse(name).map(|action| bits | action.bit())
            })?,
        };
        let names_implied = !is_all && actions & IMPLIED != 0;
        // An imported file brings SQL in its views and triggers.
        if actions & Action::Sql.bit() != 0 {
            actions |= Action::Ddl.bit();
        }

        let text = words.join(" ");
        let denies = *effect == "deny";
        let mut rule = Rule {
            text,
            denies,
            actions,
            prefix: None,
            user: None,
            dbname: None,
            procedure: None,
        };
        for condition in conditions {
            rule.add(condition)?;
        }
        if !conditions.is_empty() && actions & !ON_DATA != 0 {
            return Err(
                "conditions are allowed only for the permissions read, write, call, sql and ddl"
                    .to_owned(),
            );
        }
        rule.check_consistent(names_implied)?;
        Ok(rule)
    }

    /// Checks that the conditions suit the actions. `names_implied` says whether the rule's text
    /// names `sql` or `ddl`.
    fn check_consistent(&self, names_implied: bool) -> Result<(), &'static str> {
        // "allow sql" would look as if it left out DDL.
        if names_implied && !self.denies {
            return Err(
                "the permissions sql and ddl can only be denied; to grant them, allow read and \
                 write, which include both",
            );
        }
        if names_implied && self.prefix.is_some() {
            return Err(
                "prefix= applies to keys, so it cannot be combined with sql or ddl, which apply to \
                 databases",
            );
        }

        let is_only_call = self.actions == Action::Call.bit();
        if self.procedure.is_some() && !is_only_call {
            return Err("procedure= is allowed only in a rule whose only permission is call");
        }
        let is_for_keys = self.prefix.is_some() || is_only_call;
        if self.dbname.is_some() && is_for_keys {
            return Err(
                "dbname= applies to databases, so it cannot be combined with prefix= or call, \
                 which apply to keys",
            );
        }
        Ok(())
    }

    /// Adds a condition of the form `name=value`.
    fn add(&mut self, condition: &str) -> Result<(), String> {
        let unknown = || {
            format!(
                "{condition:?} is not a valid condition; use prefix=, user=, dbname= or \
                 procedure="
            )
        };
        let (name, value) = condition
            .split_once('=')
            .filter(|(_, value)| !value.is_empty())
            .ok_or_else(unknown)?;

        let is_variable = name == "user" && matches!(value, "$self" | "$call");
        // Such a rule would silently match nothing, which is dangerous if it denies.
        if !is_variable && value.contains(['*', '$']) {
            return Err(
                "a condition has no wildcards: remove the *, since prefix= already matches all \
                 keys that begin with its value. Only user= accepts $self or $call. Write a \
                 literal * as %2A, and a literal $ as %24"
                    .into(),
            );
        }

        let is_repeated;
        match name {
            "user" => {
                is_repeated = self.user.is_some();
                self.user = Some(User::parse(value)?);
            }
            "prefix" => {
                is_repeated = self.prefix.is_some();
                self.prefix = Some(percent_decode_str(value).collect());
            }
            "dbname" => {
                is_repeated = self.dbname.is_some();
                self.dbname = Some(percent_decode_str(value).decode_utf8_lossy().into_owned());
            }
            "procedure" => {
                is_repeated = self.procedure.is_some();
                self.procedure = Some(Procedures::parse(value)?);
            }
            _ => return Err(unknown()),
        }
        if is_repeated {
            return Err(format!("{name}= is given twice: write two rules"));
        }
        Ok(())
    }

    /// Whether the rule allows something without saying on whose data.
    pub(crate) fn is_unscoped_grant(&self) -> bool {
        !self.denies && self.user.is_none() && self.prefix.is_none()
    }

    /// Whether the rule denies this action on any resource.
    pub(crate) fn may_deny(&self, action: Action) -> bool {
        self.denies && self.actions & action.bit() != 0
    }

    /// Whether the rule decides about this action on this resource.
    pub(crate) fn applies(
        &self,
        action: Action,
        resource: &Resource<'_>,
        variables: Variables<'_>,
    ) -> bool {
        if self.actions & action.bit() == 0 {
            return false;
        }

        let has_dbname = |dbname: &str| self.dbname.as_ref().is_none_or(|named| named == dbname);
        let has_key = |key: &[u8]| {
            // A rule for databases says nothing about keys.
            if self.dbname.is_some() {
                return false;
            }
            match &self.prefix {
                Some(prefix) if self.denies => Rule::prefix_denies(prefix, key, resource),
                Some(prefix) => self.prefix_allows(prefix, key, resource),
                None => true,
            }
        };
        let fits = match *resource {
            Resource::Key(key) | Resource::Prefix(key) => has_key(key),
            Resource::AllData(None) if self.denies => return true,
            // Any user may have keys with a prefix, unless that has another user's hash tag.
            Resource::AllData(Some(user)) if self.denies => {
                let prefix = Resource::Prefix(self.prefix.as_deref().unwrap_or_default());
                prefix.user().is_none_or(|tagged| tagged == user)
            }
            Resource::User(_) | Resource::AllData(_) => {
                self.prefix.is_none() && self.dbname.is_none()
            }
            Resource::Database(_, dbname) => self.prefix.is_none() && has_dbname(dbname),
            // A list of databases is not filtered, so a rule that denies one of them denies the
            // list.
            Resource::Databases(dbname) if self.denies => {
                return self.prefix.is_none() && dbname.is_none_or(has_dbname);
            }
            Resource::Databases(dbname) => {
                self.prefix.is_none() && dbname.map_or(self.dbname.is_none(), has_dbname)
            }
            Resource::Call { procedure, key, .. } => {
                has_key(key) && self.matches_procedure(procedure)
            }
            Resource::CallWithAnyKey(procedure) if self.denies => {
                return self.dbname.is_none() && self.matches_procedure(procedure);
            }
            Resource::CallWithAnyKey(procedure) => {
                self.prefix.is_none() && self.dbname.is_none() && self.matches_procedure(procedure)
            }
            Resource::Script(key) => {
                // A general rule can deny scripts. Only one that names them in full allows them.
                let names_function = self
                    .procedure
                    .as_ref()
                    .is_some_and(|named| named.function.is_some());
                (self.denies || names_function)
                    && has_key(key)
                    && self.matches_procedure(SCRIPT_PROCEDURE)
            }
            Resource::Eval { .. } | Resource::Request(_) => true,
        };
        fits && self.matches_user(resource, variables)
    }

    /// Whether the rule denies an action on all data of this user.
    pub(crate) fn denies_user(
        &self,
        action: Action,
        user: &[u8],
        variables: Variables<'_>,
    ) -> bool {
        self.denies
            && self.procedure.is_none()
            && self.applies(action, &Resource::User(user), variables)
    }

    /// Whether the rule allows an action on any data of this user.
    pub(crate) fn reaches_user(
        &self,
        action: Action,
        user: &[u8],
        variables: Variables<'_>,
    ) -> bool {
        let allows_action = !self.denies && self.actions & action.bit() != 0;
        if !allows_action || !self.matches_user(&Resource::User(user), variables) {
            return false;
        }

        // A prefix has a whole hash tag, the beginning of one, or none.
        let Some(prefix) = &self.prefix else {
            return true;
        };
        match Resource::Prefix(prefix).user() {
            Some(tagged) => tagged == user,
            None if self.user.is_some() => true,
            None => match prefix.iter().position(|byte| *byte == b'{') {
                Some(brace) => user.starts_with(&prefix[brace + 1..]) || user.starts_with(prefix),
                None => user.starts_with(prefix),
            },
        }
    }

    /// Whether the condition `user=` holds, or the rule has none.
    fn matches_user(&self, resource: &Resource<'_>, variables: Variables<'_>) -> bool {
        let Some(user) = &self.user else {
            return true;
        };
        let Some(owner) = resource.user() else {
            return false;
        };
        match user {
            User::Named(name) => name == owner,
            User::Caller => variables.caller == Some(owner),
            User::OfCall => variables.of_call.contains(&owner),
        }
    }

    /// Whether the prefix of a rule that denies holds for a resource's key.
    fn prefix_denies(prefix: &[u8], key: &[u8], resource: &Resource<'_>) -> bool {
        if key.starts_with(prefix) {
            return true;
        }
        if !matches!(resource, Resource::Call { .. } | Resource::Script(_)) {
            return false;
        }

        // A call reaches all keys of its user, whichever of them it names.
        let Some(user) = resource.user() else {
            return false;
        };
        user.starts_with(prefix) || Resource::Prefix(prefix).user() == Some(user)
    }

    /// Whether the prefix of a rule that allows holds for a resource's key.
    fn prefix_allows(&self, prefix: &[u8], key: &[u8], resource: &Resource<'_>) -> bool {
        if !key.starts_with(prefix) {
            return false;
        }

        // The caller chooses the key's hash tag, and with it the user whose data a call reaches,
        // and whose quota a write uses up. So unless the rule itself names users, the user's name
        // must have the prefix, too.
        let names_users = self.user.is_some() || prefix.contains(&b'{');
        names_users || resource.user().is_none_or(|user| user.starts_with(prefix))
    }

    /// Returns "library.function" if the rule is about one function.
    pub fn named_function(&self) -> Option<String> {
        let Procedures { library, function } = self.procedure.as_ref()?;
        Some(format!("{library}.{}", function.as_ref()?))
    }

    /// Whether the condition `procedure=` holds, or the rule has none.
    fn matches_procedure(&self, procedure: &str) -> bool {
        let Some(Procedures { library, function }) = &self.procedure else {
            return true;
        };
        let Ok(called) = ProcedureName::parse(procedure) else {
            return false;
        };
        let has_function = function.as_ref().is_none_or(|name| name == called.function);
        called.library == library && has_function
    }
}
