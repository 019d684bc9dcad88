mod end_users;

use cirrus_proto::Reason;
use cirrus_proto::internal::v1::{Caller, CallerKind, StoredAccess};
use cirrus_proto::v1::change_access_request::Change;
use cirrus_proto::v1::{AuditEvent, CreateTokenRequest, LibraryRoles, Role, SetAccount};

use super::Action::{Read, Write};
use super::Resource::{Database, Databases, Key, Prefix, Request, User};
use super::*;

fn changed(policy: &Policy, change: Change) -> Policy {
    Policy::new(changes::apply(policy, &change, 0).unwrap()).unwrap()
}

fn account(name: &str, roles: &[&str]) -> Change {
    let roles = roles.iter().map(|role| (*role).to_owned()).collect();
    Change::SetAccount(SetAccount {
        name: name.to_owned(),
        roles,
        ..Default::default()
    })
}

/// Returns a policy in which ada has a role with these rules.
fn with_rules(rules: &[&str]) -> Policy {
    let mut access = StoredAccess::default();
    changes::add_first_administrator(&mut access);
    let role = Role {
        name: "r".to_owned(),
        rules: rules.iter().map(|rule| (*rule).to_owned()).collect(),
    };
    changed(
        &changed(&Policy::new(access).unwrap(), Change::SetRole(role)),
        account("ada", &["r"]),
    )
}

#[test]
fn deny_beats_allow_and_no_rule_means_no() {
    let call = |procedure, key| Resource::Call {
        procedure,
        key,
        read_only: false,
    };
    let cases: &[(&[&str], Action, Resource<'_>, bool)] = &[
        (&[], Read, Key(b"k"), false),
        (&["allow read"], Write, Key(b"k"), false),
        (
            &["allow all", "deny write prefix=k"],
            Write,
            Key(b"k1"),
            false,
        ),
        (
            &["deny write prefix=k", "allow all"],
            Write,
            Key(b"l"),
            true,
        ),
        (&["allow read prefix=a%20b"], Read, Key(b"a b!"), true),
        (&["allow read prefix=a"], Read, Database(b"a", "d"), false),
        (&["allow read prefix=ab"], Read, Prefix(b"a"), false),
        (&["allow read user=$self"], Read, Key(b"x{ada}y"), true),
        (&["allow read user=$self"], Read, Key(b"{bob}{ada}"), false),
        (&["allow read user=$self"], Read, Prefix(b"{ada}"), true),
        (&["allow read user=$self"], Read, Prefix(b"ada"), false),
        (
            &["allow read user=$self"],
            Read,
            Database(b"ada}x", "d"),
            false,
        ),
        (&["allow read user=$call"], Read, Key(b"ada"), false),
        (&["allow read dbname=d"], Read, Key(b"d"), false),
        (&["allow read dbname=d"], Read, User(b"bob"), false),
        (&["allow read dbname=d"], Read, Databases(Some("d")), true),
        (&["allow read dbname=d"], Read, Databases(None), false),
        (
            &["allow read", "deny read user=bob"],
            Read,
            Databases(None),
            false,
        ),
        (
            &["allow call procedure=shop"],
            Action::Call,
            call("shop.buy", b"k"),
            true,
        ),
        (
            &["allow call procedure=shop.buy"],
            Action::Call,
            call("shop.sell", b"k"),
            false,
        ),
        (
            &["allow call", "deny call procedure=shop.buy"],
            Action::Call,
            call("shop@2.buy", b"k"),
            false,
        ),
        (
            &["allow call user=$self"],
            Action::Call,
            call("shop.buy", b"{bob}"),
            false,
        ),
        (&["allow all user=ada"], Action::Backup, Request(""), false),
        (&["allow upload"], Action::Schema, Request(""), false),
    ];
    for (rules, action, resource, allowed) in cases {
        let policy = with_rules(rules);
        let ada = Caller::account("ada");
        assert_eq!(
            policy.decide(&ada, *action, resource).allowed,
            *allowed,
            "{rules:?} {action:?} {resource}"
        );
    }
}

#[test]
fn a_rule_that_could_mislead_is_refused() {
    let refused = [
        "",
        "allow",
        "permit read",
        "allow get",
        "deny read prefix=a*",
        "deny read user={bob}",
        "deny read key=a",
    ];
    let more = [
        "allow backup user=a",
        "allow read procedure=a",
        "deny read user=a user=b",
        "deny read prefix=",
        "deny read user=",
    ];
    for rule in refused.iter().chain(&more) {
        assert!(Rule::parse(rule).is_err(), "{rule}");
    }
}

#[test]
fn every_key_of_a_range_has_its_common_prefix() {
    let bytes = [0, 1, 2, 254, 255];
    let mut keys = vec![vec![]];
    for length in 0..3 {
        let shorter: Vec<Vec<u8>> = keys
            .iter()
            .filter(|key| key.len() == length)
            .cloned()
            .collect();
        keys.extend(
            shorter
                .iter()
                .flat_map(|key| bytes.map(|byte| [&key[..], &[byte]].concat())),
        );
    }
    for (start, end) in keys
        .iter()
        .flat_map(|start| keys.iter().map(move |end| (start, end)))
    {
        let prefix = cirrus_kv::common_prefix(start, end);
        let mut inside = keys
            .iter()
            .filter(|key| *key >= start && (end.is_empty() || *key < end));
        assert!(
            inside.all(|key| key.starts_with(prefix)),
            "{start:?}..{end:?}"
        );
    }
    assert_eq!(cirrus_kv::common_prefix(b"{ada}.mail", b"{ada~"), b"{ada}");
}

#[test]
fn a_procedure_leaves_its_users_only_if_it_says_so_and_is_granted_it() {
    let default = with_rules(&["allow read"]);
    let roles = LibraryRoles {
        library: "notes".to_owned(),
        roles: vec!["procedure".to_owned(), "r".to_owned()],
    };
    let granted = changed(&default, Change::SetLibrary(roles));
    let may = |policy: &Policy, declares, action, key| {
        policy
            .decide_for_library(("notes", declares), &[b"mallory"], action, &Key(key))
            .allowed
    };
    assert!(may(&default, false, Write, b"{mallory}.a") && may(&granted, true, Read, b"{bob}.a"));
    assert!(!may(&default, true, Read, b"{bob}.a") && !may(&granted, false, Read, b"{bob}.a"));
    assert!(!may(&granted, true, Write, b"{bob}.a"));
}

#[test]
fn a_denied_library_is_told_where_it_gets_roles() {
    let policy = with_rules(&["allow read"]);
    let users: &[&[u8]] = &[b"ada"];
    for decision in [
        policy.decide_for_library(("notes", false), users, Read, &Key(b"{bob}.a")),
        policy.decide_for_library(("notes", true), users, Read, &Key(b"{bob}.a")),
        policy.decide_for_handler("notes", users, "notes.deliver", b"bob"),
    ] {
        assert!(!decision.allowed);
        assert!(
            decision.to_string().contains("[library_roles]"),
            "{decision}"
        );
    }
}

#[test]
fn a_derived_token_never_has_more() {
    let policy = with_rules(&["allow all"]);
    let narrow = CreateTokenRequest {
        only_user: Some("bob".into()),
        read_only: true,
        ttl_ms: 10,
        ..Default::default()
    };
    let parent = token::derive(&Caller::account("ada"), &narrow, 1, 100).unwrap();
    let child = token::derive(&parent, &CreateTokenRequest::default(), 2, 105).unwrap();
    assert!(
        policy.decide(&child, Read, &Key(b"{bob}")).allowed
            && policy.check_caller(&child, || 109).is_ok()
    );
    for (action, resource) in [
        (Write, Key(b"{bob}")),
        (Read, Key(b"{ada}")),
        (Action::Access, Request("")),
    ] {
        assert!(!policy.decide(&child, action, &resource).allowed);
    }
    assert!(policy.check_caller(&child, || 110).is_err());
    assert!(
        token::derive(
            &parent,
            &CreateTokenRequest {
                only_user: Some("ada".into()),
                ..narrow
            },
            3,
            100
        )
        .is_err()
    );
    assert!(
        changed(&policy, Change::RevokeToken(1))
            .check_caller(&child, || 105)
            .is_err()
    );
    assert!(
        changed(&policy, Change::RevokeToken(2))
            .check_caller(&parent, || 105)
            .is_ok()
    );

    let text = token::sign(b"key", &child);
    let verify = |key: &'static str, text: &str| {
        token::verify(
            &cirrus_proto::internal::v1::StoredSecrets {
                token_key: key.into(),
                ..Default::default()
            },
            text,
        )
    };
    assert_eq!(verify("key", &text).unwrap(), child);
    assert!(verify("other", &text).is_err() && verify("", &token::sign(b"", &child)).is_err());
    assert!(
        verify(
            "key",
            &token::sign(
                b"key",
                &Caller {
                    token_ids: vec![1],
                    ..Caller::node(3)
                }
            )
        )
        .is_err()
    );
}

#[test]
fn an_empty_user_gives_no_token_for_the_whole_account() {
    let request = CreateTokenRequest {
        only_user: Some("".into()),
        ..Default::default()
    };
    let refusal = token::derive(&Caller::account("ada"), &request, 1, 0).unwrap_err();
    assert_eq!(refusal.metadata["field"], "only_user");
}

#[test]
fn a_node_that_lags_asks_the_holder_of_newer_credentials_to_retry() {
    let old = with_rules(&[]);
    for (name, change) in [
        ("bob", account("bob", &[])),
        ("ada", Change::RevokeAccount("ada".to_owned())),
    ] {
        let new = changed(&old, change);
        let caller = Caller {
            epoch: new.account(name.as_bytes()).unwrap().epoch,
            ..Caller::account(name)
        };
        assert!(new.check_caller(&caller, || 0).is_ok());
        assert_eq!(
            old.check_caller(&caller, || 0).unwrap_err().reason,
            Reason::NotReady
        );
    }
}

#[test]
fn an_account_that_is_made_again_does_not_get_the_old_credentials() {
    let policy = with_rules(&[]);
    let ada = Caller {
        epoch: policy.account(b"ada").unwrap().epoch,
        ..Caller::account("ada")
    };
    assert!(policy.check_caller(&ada, || 0).is_ok());
    let again = changed(
        &changed(&policy, Change::DeleteAccount("ada".to_owned())),
        account("ada", &[]),
    );
    assert_eq!(
        again.check_caller(&ada, || 0).unwrap_err().reason,
        Reason::Unauthenticated
    );
}

#[test]
fn the_last_administrator_stays() {
    let policy = with_rules(&["deny access"]);
    for change in [
        Change::DeleteAccount("admin".to_owned()),
        account("admin", &[]),
        account("admin", &["admin", "r"]),
    ] {
        assert_eq!(
            changes::apply(&policy, &change, 0).unwrap_err().reason,
            Reason::ChangeRefused
        );
    }
}

#[test]
fn only_the_password_matches_its_hash() {
    let hash = password::hash("correct horse").unwrap();
    assert!(hash.starts_with("$argon2id$") && password::matches("correct horse", &hash));
    assert!(!password::matches("correct horsf", &hash) && !password::matches("", ""));
}

#[test]
fn a_flood_of_denials_pushes_out_no_administration() {
    let audit = Audit::default();
    let ada = Caller::account("ada");
    (0..1000).for_each(|_| audit.record(AuditLevel::Denials, &ada, AuditEvent::default));
    audit.record(AuditLevel::Administration, &ada, AuditEvent::default);
    audit.record(AuditLevel::Reads, &ada, AuditEvent::default);
    let events = audit.take(0);
    assert_eq!(events.iter().filter(|(_, event)| event.allowed).count(), 1);
    assert_eq!(
        events
            .iter()
            .filter(|(_, event)| !event.allowed)
            .map(|(_, event)| event.dropped.max(1))
            .sum::<u64>(),
        1000
    );
}

#[test]
fn a_flood_is_counted_for_its_user_and_pushes_out_no_other_user() {
    let of = |user: &str| Caller {
        only_user: user.to_owned().into(),
        token_ids: vec![7, 8],
        ..Caller::account("shop")
    };
    let audit = Audit::default();
    for user in ["ada", "eve", "mia", "tom", "zoe"] {
        (0..1000).for_each(|_| audit.record(AuditLevel::Denials, &of(user), AuditEvent::default));
    }
    audit.record(AuditLevel::Denials, &of("bob"), AuditEvent::default);
    let events: Vec<_> = audit.take(0).into_iter().map(|(_, event)| event).collect();
    let of_ada = events.iter().filter(|event| event.user == "ada");
    assert!(
        of_ada.clone().count() < 100
            && of_ada.map(|event| event.dropped.max(1)).sum::<u64>() == 1000
    );
    let of_bob = events.iter().find(|event| event.user == "bob").unwrap();
    assert_eq!(
        (
            of_bob.dropped,
            of_bob.token_id,
            &of_bob.parent_token_ids[..]
        ),
        (0, 8, &[7][..])
    );
}

#[test]
fn a_guest_may_call_with_any_key_what_she_may_call_with_her_own() {
    let by_jwt = Caller {
        kind: CallerKind::Jwt.into(),
        name: "eve".into(),
        roles: vec!["r".to_owned()],
        is_guest: true,
        ..Caller::default()
    };
    let by_token = Caller {
        only_user: "eve".into(),
        is_guest: true,
        ..Caller::account("ada")
    };
    let read_only = Caller {
        read_only: true,
        ..by_token.clone()
    };
    let posing_as_bob = Caller {
        only_user: "bob".into(),
        ..by_jwt.clone()
    };
    let no_guest = Caller {
        is_guest: false,
        ..by_token.clone()
    };
    let call = Resource::Call {
        procedure: "desk.open",
        key: b"acme",
        read_only: false,
    };

    let cases: &[(&Caller, &[&str], bool)] = &[
        (&by_jwt, &["allow call user=$self"], true),
        (&by_jwt, &["allow call user=$self procedure=shop"], false),
        (
            &by_jwt,
            &["allow call user=$self", "deny call user=acme"],
            false,
        ),
        (&by_token, &["allow call procedure=desk"], true),
        (&by_token, &["allow all", "deny call prefix=ac"], false),
        (&by_token, &["allow all", "deny call user=eve"], false),
        // An account that may not act for eve gains nothing from a token in her name.
        (
            &by_token,
            &["allow call user=$self", "allow call user=acme"],
            false,
        ),
        (&read_only, &["allow all"], false),
        (&posing_as_bob, &["allow all"], false),
        (&no_guest, &["allow all"], false),
    ];
    for (caller, rules, expected) in cases {
        let policy = with_rules(rules);
        let decision = policy.decide(caller, Action::Call, &call);
        assert_eq!(decision.allowed, *expected, "{caller:?} with {rules:?}");
        assert!(!policy.decide(caller, Read, &Key(b"acme")).allowed);
    }
    assert_eq!(posing_as_bob.end_user(), Some(&b"eve"[..]));
}

#[test]
fn a_caller_reaches_a_user_only_if_a_rule_allows_some_of_its_data() {
    for (rule, expected) in [
        ("allow call procedure=desk", true),
        ("allow read dbname=notes", true),
        ("allow read prefix=ws-", true),
        ("allow read prefix=orders/{", true),
        ("allow read prefix={ws-acme}a", true),
        ("allow read prefix=a user=ws-acme", true),
        ("allow all user=$self", false),
        ("allow read prefix=public/", false),
        ("allow read prefix={bob}", false),
        ("allow read prefix={bob", false),
        ("allow audit", false),
        ("deny write", false),
        ("allow read,write; deny write user=ws-acme", true),
        ("allow read,write; deny all user=ws-acme", false),
        ("allow call; deny call procedure=shop", true),
    ] {
        let rules: Vec<&str> = rule.split("; ").collect();
        let reaches = with_rules(&rules).reaches_user(&Caller::account("ada"), b"ws-acme");
        assert_eq!(reaches, expected, "{rule}");
    }
}
