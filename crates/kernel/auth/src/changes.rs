//! Changes to the catalog's record of roles, accounts and quotas. Repeating a change does no harm.

use std::collections::{BTreeMap, HashSet};

use cirrus_proto::internal::v1::{StoredAccess, StoredAccount};
use cirrus_proto::name::is_name;
use cirrus_proto::v1::change_access_request::Change;
use cirrus_proto::v1::{Quota, Role, SetAccount};
use cirrus_proto::{Failure, Reason, refused};
use prost::Message as _;

use crate::policy::BUILT_IN;
use crate::{ADMINISTRATOR, Policy, Rule, token};

/// Every node keeps the whole record in memory, and each change replicates it.
const RECORD_BYTES_MAX: usize = 2 << 20;
const NAME_BYTES_MAX: usize = 64;
/// These limit the work for one decision.
const RULES_MAX: usize = 100;
pub(crate) const ROLES_MAX: usize = 32;
const USER_BYTES_MAX: usize = 4096;
/// The epoch of the first administrator, which `cirrus cert init` writes into its certificate.
pub const FIRST_EPOCH: u64 = 1;

/// Returns the record after a change. The password in `SetAccount` must already be a hash.
///
/// # Errors
/// INVALID_FIELD; CHANGE_REFUSED, for example if no administrator would be left.
pub fn apply(before: &Policy, change: &Change, now_ms: u64) -> Result<StoredAccess, Failure> {
    let mut access = before.stored().clone();
    edit(&mut access, change, now_ms)?;
    check_result(before, &access)?;
    Ok(access)
}

/// The first half of [`apply`]. Several changes need only one [`check_result`].
pub fn edit(access: &mut StoredAccess, change: &Change, now_ms: u64) -> Result<(), Failure> {
    access.version = access.version.max(FIRST_EPOCH) + 1;
    access.confines_default_roles = true;
    access
        .revoked_tokens
        .retain(|_, expired_by_ms| *expired_by_ms > now_ms);
    match change {
        Change::SetRole(role) => {
            access.roles.insert(role.name.clone(), checked_role(role)?);
        }
        Change::DeleteRole(name) => delete_role(access, name)?,
        Change::SetAccount(account) => set_account(access, account)?,
        Change::DeleteAccount(name) => {
            if access.accounts.remove(name).is_none() {
                return Err(no_account(name));
            }
        }
        Change::RevokeAccount(name) => {
            let Some(account) = access.accounts.get_mut(name) else {
                return Err(no_account(name));
            };
            account.epoch = access.version;
        }
        Change::RevokeToken(id) => {
            // The revocation can be forgotten once the token has expired. Twice the maximum
            // lifetime of a token leaves room for wrong clocks.
            let expired_by_ms = now_ms + 2 * token::TTL_MAX_MS;
            access.revoked_tokens.insert(*id, expired_by_ms);
        }
        Change::SetLibrary(library) if !is_name(&library.library) => {
            let name = format!("{:.80}", library.library);
            let problem = format!("must be 1 to 64 letters, digits, '_' or '-', not {name:?}");
            return Err(Failure::invalid_field("library", problem));
        }
        Change::SetLibrary(library) if library.roles.is_empty() => {
            access.libraries.remove(&library.library);
        }
        Change::SetLibrary(library) => {
            check_roles(access, &library.roles)?;
            access
                .libraries
                .insert(library.library.clone(), library.clone());
        }
        Change::SetQuota(quota) => set_quota(access, quota)?,
    }
    Ok(())
}

/// The second half of [`apply`]: checks that the record is not too large, and keeps an
/// administrator.
pub fn check_result(before: &Policy, access: &StoredAccess) -> Result<(), Failure> {
    // A record above the limit may still shrink. The new version alone may take one more byte.
    let bytes = access.encoded_len();
    if bytes > RECORD_BYTES_MAX && bytes > before.stored().encoded_len() + 1 {
        return Err(Failure::too_large(
            Reason::ChangeRefused,
            "the total size of all roles and accounts",
            bytes,
            RECORD_BYTES_MAX,
        ));
    }
    if before.is_enforced() && !Policy::new(access.clone())?.is_enforced() {
        return Err(refused(
            "this change would leave the cluster without an administrator; first give another \
             account the permission \"access\"",
        ));
    }
    Ok(())
}

/// Describes a change for the audit log, without any password.
pub fn describe(change: &Change) -> String {
    match change {
        Change::SetRole(role) => format!("set role {}: {}", role.name, role.rules.join("; ")),
        Change::DeleteRole(name) => format!("delete role {name}"),
        Change::SetAccount(SetAccount {
            name,
            roles,
            keep_roles,
            password,
        }) => {
            let roles = if *keep_roles {
                String::new()
            } else {
                format!(", roles [{}]", roles.join(","))
            };
            format!(
                "set account {name}{roles}{}",
                if password.is_some() { ", password" } else { "" }
            )
        }
        Change::DeleteAccount(name) => format!("delete account {name}"),
        Change::RevokeAccount(name) => format!("revoke account {name}"),
        Change::RevokeToken(id) => format!("revoke token {id:016x}"),
        Change::SetLibrary(library) => format!(
            "set library {}, roles [{}]",
            library.library,
            library.roles.join(",")
        ),
        Change::SetQuota(quota) => format!("set quota of {}", quota.user.escape_ascii()),
    }
}

/// Adds the account that a cluster with TLS begins with.
pub fn add_first_administrator(access: &mut StoredAccess) {
    let account = StoredAccount {
        roles: vec![ADMINISTRATOR.to_owned()],
        epoch: FIRST_EPOCH,
        ..Default::default()
    };
    access.accounts.insert(ADMINISTRATOR.to_owned(), account);
    access.version += 1;
    access.confines_default_roles = true;
}

/// Adds what a backup has and the cluster lacks. What the cluster has stays, so that a restore
/// locks nobody out.
pub fn merge(access: &mut StoredAccess, restored: &StoredAccess) {
    access.version = access.version.max(restored.version) + 1;
    add_missing(&mut access.roles, &restored.roles);
    add_missing(&mut access.accounts, &restored.accounts);
    add_missing(&mut access.libraries, &restored.libraries);

    let users_with_quota: HashSet<_> = access
        .quotas
        .iter()
        .map(|quota| quota.user.clone())
        .collect();
    for quota in &restored.quotas {
        if !users_with_quota.contains(&quota.user) {
            access.quotas.push(quota.clone());
        }
    }
}

fn add_missing<V: Clone>(present: &mut BTreeMap<String, V>, restored: &BTreeMap<String, V>) {
    for (name, value) in restored {
        present.entry(name.clone()).or_insert_with(|| value.clone());
    }
}

/// Returns the failure for a name that no account has.
pub fn no_account(name: &str) -> Failure {
    Failure::invalid_field(
        "account",
        format!(
            "there is no account {:?}; create the account with `cirrus account set`, or check \
             the name",
            format!("{name:.64}")
        ),
    )
}

fn check_name(field: &str, name: &str) -> Result<(), Failure> {
    let is_plain = name
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-_.@".contains(&byte));
    if is_plain && (1..=NAME_BYTES_MAX).contains(&name.len()) {
        return Ok(());
    }
    let problem = format!(
        "must be 1 to {NAME_BYTES_MAX} letters, digits and -_.@, not {:?}",
        format!("{name:.80}")
    );
    Err(Failure::invalid_field(field, problem))
}

fn is_built_in(name: &str) -> bool {
    BUILT_IN.iter().any(|(built_in, _)| *built_in == name)
}

fn check_own_role(name: &str) -> Result<(), Failure> {
    check_name("role", name)?;
    if is_built_in(name) {
        Err(refused(format!(
            "the role {name} is built in, and cannot be changed; create a role with another name"
        )))
    } else {
        Ok(())
    }
}

/// Checks a role, and returns it as it would be stored. Fails like [`apply`].
pub fn checked_role(role: &Role) -> Result<Role, Failure> {
    check_own_role(&role.name)?;
    if role.rules.len() > RULES_MAX {
        return Err(Failure::invalid_field(
            "rules",
            format!("{} rules, above the limit of {RULES_MAX}", role.rules.len()),
        ));
    }
    let rules = role
        .rules
        .iter()
        .map(|rule| Rule::parse(rule).map(|rule| rule.text))
        .collect::<Result<_, _>>();
    Ok(Role {
        name: role.name.clone(),
        rules: rules.map_err(|problem| Failure::invalid_field("rules", problem))?,
    })
}

fn delete_role(access: &mut StoredAccess, name: &String) -> Result<(), Failure> {
    check_own_role(name)?;
    check_roles(access, std::slice::from_ref(name))?;

    let still_held = |kind: &str, holder: &str| {
        refused(format!(
            "the {kind} {holder} still has the role {name}; remove the role from the {kind} first"
        ))
    };
    for (holder, account) in &access.accounts {
        if account.roles.contains(name) {
            return Err(still_held("account", holder));
        }
    }
    for (holder, library) in &access.libraries {
        if library.roles.contains(name) {
            return Err(still_held("library", holder));
        }
    }

    access.roles.remove(name);
    Ok(())
}

fn check_roles(access: &StoredAccess, roles: &[String]) -> Result<(), Failure> {
    if roles.len() > ROLES_MAX {
        return Err(Failure::invalid_field(
            "roles",
            format!("{} roles, above the limit of {ROLES_MAX}", roles.len()),
        ));
    }
    match roles
        .iter()
        .find(|role| !is_built_in(role) && !access.roles.contains_key(*role))
    {
        Some(role) => Err(Failure::invalid_field(
            "roles",
            format!(
                "there is no role {:?}; create the role with `cirrus role set`, or check the name",
                format!("{role:.64}")
            ),
        )),
        None => Ok(()),
    }
}

fn set_account(access: &mut StoredAccess, wanted: &SetAccount) -> Result<(), Failure> {
    check_name("account", &wanted.name)?;
    check_roles(access, &wanted.roles)?;
    let epoch = access.version;
    let account = access
        .accounts
        .entry(wanted.name.clone())
        .or_insert(StoredAccount {
            epoch,
            ..Default::default()
        });
    if !wanted.keep_roles {
        account.roles.clone_from(&wanted.roles);
    }
    if let Some(hash) = &wanted.password {
        account.password_hash = hash.clone();
        account.password_epoch = epoch;
    }
    Ok(())
}

fn set_quota(access: &mut StoredAccess, quota: &Quota) -> Result<(), Failure> {
    Failure::check_size(
        Reason::InvalidField,
        "user",
        quota.user.len(),
        USER_BYTES_MAX,
    )?;
    access.quotas.retain(|other| other.user != quota.user);

    // A quota without any limit only removes the earlier one.
    let without_limits = Quota {
        user: quota.user.clone(),
        ..Quota::default()
    };
    if *quota != without_limits {
        access.quotas.push(quota.clone());
    }
    Ok(())
}
