//! The catalog's roles, accounts and quotas, in the form in which decisions are made.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use cirrus_proto::internal::v1::{Caller, CallerKind, StoredAccess, StoredAccount};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{Quota, Role};
use cirrus_proto::{Failure, Reason, time};
use hashbrown::HashMap;

use crate::rule::{ACTIONS, FUNCTIONS_PREFIX, Variables};
use crate::{Action, Resource, Rule, unauthenticated};

/// The name of the role that allows everything, and of the account that a secure cluster begins
/// with.
pub const ADMINISTRATOR: &str = "admin";
/// The role of a library that has no others.
const PROCEDURE: &str = "procedure";
/// The roles that every cluster has.
pub(crate) const BUILT_IN: [(&str, &str); 2] = [
    (ADMINISTRATOR, "allow all"),
    (PROCEDURE, "allow read,write user=$call"),
];

const CONFINED: &str = "a role in jwt.roles gives access only to the caller's own data, unless the \
                        rule has user= or prefix=";

/// Whether something is allowed, and why.
#[derive(Clone, Copy, Debug)]
pub struct Decision<'p> {
    /// Whether it is allowed.
    pub allowed: bool,
    /// The role that decided; empty if none did.
    role: &'p str,
    /// The role's rule, or another reason.
    rule: &'p str,
}

impl<'p> Decision<'p> {
    #[inline]
    fn by_rule(role: &'p str, rule: &'p Rule) -> Self {
        Decision {
            allowed: !rule.denies,
            role,
            rule: &rule.text,
        }
    }

    const fn because(allowed: bool, reason: &'static str) -> Self {
        Decision {
            allowed,
            role: "",
            rule: reason,
        }
    }

    /// Returns the failure for a caller who was denied something.
    pub fn refusal(&self, who: &str, action: Action, resource: &Resource<'_>) -> Failure {
        let what = match action {
            Action::Sql => "may not send SQL to".to_owned(),
            Action::Ddl => "may not change the schema of".to_owned(),
            _ if action.is_administration() => {
                format!("lacks the permission \"{}\" for", action.name())
            }
            _ => format!("may not {}", action.name()),
        };
        Failure::new(
            Reason::PermissionDenied,
            format!("{who} {what} {resource}: {self}"),
        )
        .with("action", action.name())
        .with("rule", self)
    }
}

impl fmt::Display for Decision<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.role.is_empty() {
            f.write_str(self.rule)
        } else {
            write!(f, "role {}: {}", self.role, self.rule)
        }
    }
}

/// One version of the catalog's record.
#[derive(Debug)]
pub struct Policy {
    stored: StoredAccess,
    roles: HashMap<String, Vec<Rule>>,
    quotas: HashMap<Bytes, Quota>,
    is_enforced: bool,
    has_byte_quotas: bool,
}

impl Default for Policy {
    fn default() -> Self {
        Policy::new(StoredAccess::default()).expect("the built-in rules are valid")
    }
}

impl Policy {
    /// Reads a record.
    ///
    /// # Errors
    /// INTERNAL if it has a rule that this version does not understand. Ignoring it could allow
    /// what it denies.
    pub fn new(stored: StoredAccess) -> Result<Policy, Failure> {
        let mut roles = HashMap::new();
        for Role { name, rules } in all_roles(&stored) {
            let rules = rules
                .iter()
                .map(|rule| Rule::parse(rule))
                .collect::<Result<_, _>>();
            roles.insert(name, rules.map_err(Failure::internal)?);
        }
        let quotas = stored
            .quotas
            .iter()
            .map(|quota| (quota.user.clone(), quota.clone()))
            .collect();
        let has_byte_quotas = stored.quotas.iter().any(|quota| quota.stored_bytes > 0);
        let mut policy = Policy {
            stored,
            roles,
            quotas,
            is_enforced: false,
            has_byte_quotas,
        };
        policy.is_enforced = policy.has_administrator();
        Ok(policy)
    }

    /// Whether any account has the right `access`.
    fn has_administrator(&self) -> bool {
        let variables = Variables {
            caller: None,
            of_call: &[],
        };
        let any_request = Resource::Request("");
        self.stored.accounts.values().any(|account| {
            let roles = &account.roles;
            let decision = self.by_roles(roles, None, Action::Access, &any_request, variables);
            decision.allowed
        })
    }

    /// Returns the record.
    pub fn stored(&self) -> &StoredAccess {
        &self.stored
    }

    /// Returns all roles, the built-in ones first.
    pub fn roles(&self) -> Vec<Role> {
        all_roles(&self.stored).collect()
    }

    /// Whether rights are checked: whether there is an administrator, which is an account with the
    /// right `access`.
    pub fn is_enforced(&self) -> bool {
        self.is_enforced
    }

    /// Returns the quota that applies to a user: its own, or else the default, whose user is empty.
    pub fn quota(&self, user: &[u8]) -> Option<&Quota> {
        self.quotas.get(user).or_else(|| self.quotas.get(&b""[..]))
    }

    /// Whether any quota limits stored bytes.
    pub fn has_byte_quotas(&self) -> bool {
        self.has_byte_quotas
    }

    /// Returns the users whose stored bytes are limited; `None` if the default quota limits them.
    pub fn users_with_byte_quotas(&self) -> Option<Vec<Bytes>> {
        let limiting = self.quotas.values().filter(|quota| quota.stored_bytes > 0);
        let users: Vec<Bytes> = limiting.map(|quota| quota.user.clone()).collect();
        let has_default = users.iter().any(Bytes::is_empty);
        (!has_default).then_some(users)
    }

    /// Returns an account.
    pub fn account(&self, name: &[u8]) -> Option<&StoredAccount> {
        self.stored.accounts.get(str::from_utf8(name).ok()?)
    }

    /// Checks that a caller's credentials still count.
    ///
    /// # Errors
    /// UNAUTHENTICATED; NOT_READY if the credentials were issued under a later policy than this
    /// one.
    pub fn check_caller(
        &self,
        caller: &Caller,
        now_ms: impl FnOnce() -> u64,
    ) -> Result<(), Failure> {
        if !self.is_enforced {
            return Ok(());
        }

        // 0 means that the credentials never expire.
        if caller.expires_at_ms != 0 && caller.expires_at_ms <= now_ms() {
            let problem = format!(
                "the credentials expired at {}; get a new token or certificate",
                time(caller.expires_at_ms)
            );
            return Err(refuse_caller(caller, &problem));
        }

        // The ids include those of the token's ancestors.
        let is_revoked = |id: &u64| self.stored.revoked_tokens.contains_key(id);
        if caller.token_ids.iter().any(is_revoked) {
            return Err(refuse_caller(
                caller,
                "the token was revoked; get a new token",
            ));
        }
        let has_token = !caller.token_ids.is_empty();
        if has_token && caller.token_key_number < self.stored.oldest_token_key_number {
            let problem =
                "the token was issued before a rotation of the cluster's CA; get a new token";
            return Err(refuse_caller(caller, problem));
        }

        match caller.kind() {
            CallerKind::Unspecified => Err(unauthenticated(
                "this cluster needs a certificate, a token or a password. For `cirrus`, set \
                 CIRRUS_CREDENTIALS or CIRRUS_TOKEN",
            )),
            CallerKind::Account => self.check_account(caller),
            CallerKind::Jwt | CallerKind::Node => Ok(()),
        }
    }

    /// Checks that the caller's account exists, and that its credentials are still current.
    fn check_account(&self, caller: &Caller) -> Result<(), Failure> {
        let account = self.account(&caller.name);

        // An epoch is a version of the policy, so a higher one means that this node lags. Answer
        // NOT_READY then, since a client would not retry after UNAUTHENTICATED.
        let is_epoch_known = account.is_some_and(|account| account.epoch == caller.epoch);
        if caller.epoch > self.stored.version && !is_epoch_known {
            let text = format!(
                "{}: this node has not caught up with the change that created these credentials; \
                 retry shortly",
                caller.label()
            );
            let failure = Failure::new(Reason::NotReady, text);
            return Err(failure.retry_after(Duration::from_millis(100)));
        }

        let Some(account) = account else {
            return Err(refuse_caller(
                caller,
                "the account of these credentials does not exist; ask an administrator for new \
                 credentials",
            ));
        };
        // The epoch is 0 in certificates from another authority.
        if caller.epoch != 0 && caller.epoch != account.epoch {
            return Err(refuse_caller(
                caller,
                "the credentials were revoked; ask an administrator for new credentials",
            ));
        }
        let used_password = caller.password_epoch != 0;
        if used_password && caller.password_epoch != account.password_epoch {
            return Err(refuse_caller(
                caller,
                "the password has changed; sign in with the new password",
            ));
        }
        Ok(())
    }

    /// Returns a caller's roles.
    pub fn roles_of<'a>(&'a self, caller: &'a Caller) -> &'a [String] {
        match caller.kind() {
            CallerKind::Account => self
                .account(&caller.name)
                .map_or(&[], |account| &account.roles),
            CallerKind::Jwt => &caller.roles,
            CallerKind::Unspecified | CallerKind::Node => &[],
        }
    }

    /// Whether any of a caller's rules allows anything with this user's data.
    pub fn reaches_user(&self, caller: &Caller, user: &[u8]) -> bool {
        let variables = Variables {
            caller: Some(&caller.name),
            of_call: &[],
        };
        let may_allow =
            |role: &&String| caller.only_roles.is_empty() || caller.only_roles.contains(role);
        let roles = self.roles_of(caller);
        let rules_of = |role: &String| self.roles.get(role).into_iter().flatten();

        [Action::Read, Action::Write, Action::Call]
            .into_iter()
            .any(|action| {
                let mut allowing = roles.iter().filter(may_allow);
                let reaches = |role: &String| {
                    rules_of(role).any(|rule| {
                        rule.reaches_user(action, user, variables)
                            && !self.confines(caller, role, rule, &Resource::User(user))
                    })
                };
                let mut denying = roles.iter().flat_map(rules_of);
                allowing.any(reaches)
                    && !denying.any(|rule| rule.denies_user(action, user, variables))
            })
    }

    /// Whether a caller has any of the rights for administration.
    pub fn may_administer(&self, caller: &Caller) -> bool {
        let any_request = Resource::Request("");
        ACTIONS.iter().any(|&(_, action)| {
            action.is_administration() && self.decide(caller, action, &any_request).allowed
        })
    }

    /// Whether a caller may read all keys and databases, without any exception.
    pub fn may_read_everything(&self, caller: &Caller) -> bool {
        let roles = self.roles_of(caller).iter();
        let mut rules = roles.filter_map(|role| self.roles.get(role)).flatten();
        if rules.any(|rule| rule.may_deny(Action::Read)) {
            return false;
        }
        [Resource::Prefix(b""), Resource::Databases(None)]
            .iter()
            .all(|resource| self.decide(caller, Action::Read, resource).allowed)
    }

    /// Decides for a caller that [`Policy::check_caller`] has accepted.
    pub fn decide<'p>(
        &'p self,
        caller: &'p Caller,
        action: Action,
        resource: &Resource<'_>,
    ) -> Decision<'p> {
        let decision = self.decide_directly(caller, action, resource);
        if decision.allowed || !caller.is_guest {
            return decision;
        }
        self.decide_for_guest(caller, resource).unwrap_or(decision)
    }

    /// Decides about a shared function as if the key were the end user's own, unless a rule denies
    /// the actual key. Returns `None` for anything but an end user's call.
    fn decide_for_guest<'p>(
        &'p self,
        guest: &'p Caller,
        resource: &Resource<'_>,
    ) -> Option<Decision<'p>> {
        let Resource::Call {
            procedure,
            read_only,
            ..
        } = *resource
        else {
            return None;
        };
        // As a key, the name "eve{ada}" would belong to ada.
        let key = guest.end_user().filter(|name| routing_key(name) == *name)?;

        let variables = Variables {
            caller: Some(&guest.name),
            of_call: &[],
        };
        let for_actual_key = self.by_roles(
            self.roles_of(guest),
            None,
            Action::Call,
            resource,
            variables,
        );
        let is_denied_by_rule = !for_actual_key.allowed && !for_actual_key.role.is_empty();
        if is_denied_by_rule {
            return Some(for_actual_key);
        }

        let with_own_key = Resource::Call {
            procedure,
            key,
            read_only,
        };
        Some(self.decide_directly(guest, Action::Call, &with_own_key))
    }

    /// Decides by the caller's token and roles alone.
    fn decide_directly<'p>(
        &'p self,
        caller: &'p Caller,
        action: Action,
        resource: &Resource<'_>,
    ) -> Decision<'p> {
        if let Some(script) = stored_code(action, resource) {
            let decision = self.decide(caller, Action::Call, &script);
            if !decision.allowed {
                return decision;
            }
        }

        // What SQL or a script writes is decided separately.
        let only_reads = action == Action::Read
            || action.is_implied()
            || matches!(
                resource,
                Resource::Call {
                    read_only: true,
                    ..
                } | Resource::Script(_)
            );
        if !self.is_enforced {
            let reason = "access control is disabled, because the cluster has no administrator";
            return Decision::because(true, reason);
        }
        if caller.kind() == CallerKind::Node {
            return Decision::because(true, "a node may do everything");
        }
        if matches!(resource, Resource::Eval { .. }) && caller.end_user().is_some() {
            return Decision::because(
                false,
                "an end user may never run Lua code with eval; use an account",
            );
        }
        if caller.read_only && !only_reads {
            return Decision::because(false, "the token is read-only");
        }
        if !caller.only_user.is_empty() && resource.user() != Some(&caller.only_user) {
            return Decision::because(false, "the token is limited to one user's data");
        }

        let variables = Variables {
            caller: Some(&caller.name),
            of_call: &[],
        };
        let roles = self.roles_of(caller);
        let decision = self.by_roles(roles, Some(caller), action, resource, variables);
        let is_by_rule = !decision.role.is_empty();
        if is_by_rule {
            return decision;
        }

        if action.is_implied() {
            return Decision::because(
                true,
                "read and write include this permission, and no rule denies it",
            );
        }
        match resource {
            Resource::Script(_) => self.decide_script_without_rule(caller),
            _ => decision,
        }
    }

    /// Decides whether a caller may run a Redis script if no rule applies. Only the role `admin`
    /// may, since it could grant itself that right anyway. A restricted token of an administrator
    /// could not, and is denied.
    fn decide_script_without_rule(&self, caller: &Caller) -> Decision<'static> {
        let has_role = |roles: &[String]| roles.iter().any(|role| role == ADMINISTRATOR);
        let keeps_role = caller.only_roles.is_empty() || has_role(&caller.only_roles);
        let is_narrowed = !keeps_role || !caller.only_user.is_empty() || caller.read_only;
        if has_role(self.roles_of(caller)) && !is_narrowed {
            return Decision::because(true, "the role admin may run scripts");
        }
        Decision::because(
            false,
            "scripts need the rule \"allow call procedure=redis.eval\"",
        )
    }

    /// Decides whether a running procedure may access a resource, by its library's roles. `users`
    /// are those of the call's keys. `is_reached` says whether the function's `@reach` declaration
    /// covers the resource even if it belongs to none of them.
    pub fn decide_for_library(
        &self,
        (library, is_reached): (&str, bool),
        users: &[&[u8]],
        action: Action,
        resource: &Resource<'_>,
    ) -> Decision<'_> {
        static DEFAULT: std::sync::LazyLock<[String; 1]> =
            std::sync::LazyLock::new(|| [PROCEDURE.to_owned()]);
        if stored_code(action, resource).is_some() {
            return Decision::because(false, "a procedure may not change Redis functions");
        }
        if !is_reached && !resource.user().is_some_and(|user| users.contains(&user)) {
            let reason = "a call reaches only the users of its keys, unless the function declares \
                          \"@reach cluster\", and its library has a role for the other users: see \
                          [library_roles] in cirrus-project.toml";
            return Decision::because(false, reason);
        }
        let roles = self
            .stored
            .libraries
            .get(library)
            .map_or(&DEFAULT[..], |library| &library.roles);
        let variables = Variables {
            caller: None,
            of_call: users,
        };
        let decision = self.by_roles(roles, None, action, resource, variables);
        if decision.role.is_empty() {
            let reason = "no rule allows it; give the library a role that does, under \
                          [library_roles] in cirrus-project.toml or with `cirrus role library`";
            return Decision::because(false, reason);
        }
        decision
    }

    /// Whether an administrator has chosen a library's roles.
    pub fn has_granted(&self, library: &str) -> bool {
        self.stored.libraries.contains_key(library)
    }

    /// Decides whether a running procedure may have a handler called, by a timer or a message.
    /// `users` are those of the call's keys.
    ///
    /// The library's own functions need no rule for these users. Anything else would reach further
    /// than the call itself does.
    pub fn decide_for_handler(
        &self,
        library: &str,
        users: &[&[u8]],
        procedure: &str,
        key: &[u8],
    ) -> Decision<'_> {
        let resource = Resource::Call {
            procedure,
            key,
            read_only: false,
        };
        let variables = Variables {
            caller: None,
            of_call: users,
        };
        let roles = self
            .stored
            .libraries
            .get(library)
            .map_or(&[][..], |library| &library.roles);
        let is_own = procedure.split('.').next() == Some(library)
            && resource.user().is_some_and(|user| users.contains(&user));
        match self.by_roles(roles, None, Action::Call, &resource, variables) {
            decision if !decision.role.is_empty() => decision,
            _ if is_own => Decision::because(
                true,
                "the handler belongs to the same library, and runs for one of the call's users",
            ),
            _ => Decision::because(
                false,
                "a handler for another user or library requires a role with \"allow call \
                 procedure=…\"; set the role under [library_roles] in cirrus-project.toml, or with \
                 `cirrus role library`",
            ),
        }
    }

    /// Decides by the first rule that denies, or else by the first that allows. A `caller`'s
    /// restrictions limit what the roles allow, but not what they deny.
    fn by_roles<'p>(
        &'p self,
        roles: &'p [String],
        caller: Option<&Caller>,
        action: Action,
        resource: &Resource<'_>,
        variables: Variables<'_>,
    ) -> Decision<'p> {
        let only_roles = caller.map_or(&[][..], |caller| &caller.only_roles);
        let mut decision = Decision::because(false, "no rule allows it");
        for role in roles {
            for rule in self.roles.get(role).into_iter().flatten() {
                if rule.denies {
                    if rule.applies(action, resource, variables) {
                        return Decision::by_rule(role, rule);
                    }
                } else if !decision.allowed {
                    let role_may_allow = only_roles.is_empty() || only_roles.contains(role);
                    if !role_may_allow || !rule.applies(action, resource, variables) {
                        continue;
                    }
                    if caller.is_some_and(|caller| self.confines(caller, role, rule, resource)) {
                        decision = Decision::because(false, CONFINED);
                    } else {
                        // A later rule may still deny.
                        decision = Decision::by_rule(role, rule);
                    }
                }
            }
        }
        decision
    }

    /// Whether a rule that covers a resource still does not grant it. Anybody who signs up gets the
    /// default roles, so these must name whatever they grant beyond the subject's own data.
    #[inline]
    fn confines(&self, caller: &Caller, role: &str, rule: &Rule, resource: &Resource<'_>) -> bool {
        let mut default_roles = caller.roles.iter().take(caller.default_role_count as usize);
        default_roles.any(|default| default == role)
            && rule.is_unscoped_grant()
            && resource.user() != Some(&caller.name)
    }
}

fn refuse_caller(caller: &Caller, problem: &str) -> Failure {
    unauthenticated(format!("{}: {problem}", caller.label()))
}

/// If the action writes one of Redis's stored functions, returns the script resource that the
/// caller must also be allowed to call; otherwise `None`. Whoever writes these functions chooses
/// the code that others run, and so needs the right to send scripts.
fn stored_code<'a>(action: Action, resource: &Resource<'a>) -> Option<Resource<'a>> {
    match (action, resource) {
        (Action::Write, Resource::Key(key) | Resource::AllData(Some(key)))
            if key.starts_with(FUNCTIONS_PREFIX) =>
        {
            Some(Resource::Script(key))
        }
        _ => None,
    }
}

fn all_roles(stored: &StoredAccess) -> impl Iterator<Item = Role> {
    let built_in = BUILT_IN.map(|(name, rule)| Role {
        name: name.to_owned(),
        rules: vec![rule.to_owned()],
    });
    built_in.into_iter().chain(stored.roles.values().cloned())
}
