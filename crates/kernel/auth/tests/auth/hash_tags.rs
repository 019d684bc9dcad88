//! A rule never reaches another user by way of a hash tag.

use cirrus_auth::Action::{Call, Read, Write};
use cirrus_auth::Resource::{Key, Prefix};
use cirrus_auth::{Action, Policy, Resource, changes};
use cirrus_proto::internal::v1::{Caller, StoredAccess, StoredAccount};
use cirrus_proto::v1::Role;

fn allows(rules: &[&str], action: Action, resource: Resource<'_>) -> bool {
    let mut access = StoredAccess::default();
    changes::add_first_administrator(&mut access);
    let rules = rules.iter().map(|rule| (*rule).to_owned()).collect();
    access.roles.insert(
        "r".to_owned(),
        Role {
            name: "r".to_owned(),
            rules,
        },
    );
    access.accounts.insert(
        "eve".to_owned(),
        StoredAccount {
            roles: vec!["r".to_owned()],
            ..Default::default()
        },
    );
    Policy::new(access)
        .unwrap()
        .decide(&Caller::account("eve"), action, &resource)
        .allowed
}

fn call(key: &[u8]) -> Resource<'_> {
    Resource::Call {
        procedure: "bank.deposit",
        key,
        read_only: false,
    }
}

#[test]
fn a_prefix_allows_nothing_of_another_user() {
    let cases: &[(&str, &[u8], bool)] = &[
        ("allow all prefix=eve/", b"eve/a", true),
        ("allow all prefix=eve/", b"eve/{eve/a}.b", true),
        ("allow all prefix=eve/", b"eve/{}", true),
        ("allow all prefix=eve/", b"eve/{bob}", false),
        ("allow all prefix=eve/", b"eve/a{bob}b", false),
        ("allow all prefix=eve/ user=bob", b"eve/{bob}", true),
        ("allow all prefix=orders/{", b"orders/{bob}", true),
        ("allow all prefix={eve}", b"{eve}{bob}", true),
    ];
    for (rule, key, allowed) in cases {
        for (action, resource) in [
            (Read, Key(key)),
            (Write, Key(key)),
            (Read, Prefix(key)),
            (Call, call(key)),
        ] {
            assert_eq!(
                allows(&[rule], action, resource),
                *allowed,
                "{rule}: {action:?} {resource}"
            );
        }
    }
}

#[test]
fn a_hash_tag_does_not_get_around_a_denial() {
    assert!(!allows(
        &["allow all", "deny all prefix=eve/"],
        Read,
        Key(b"eve/{bob}")
    ));
    assert!(!allows(
        &["allow all", "deny all prefix=secret/"],
        Call,
        call(b"{secret/a}")
    ));
    assert!(!allows(
        &["allow all", "deny all prefix={bob}"],
        Call,
        call(b"x{bob}")
    ));
    assert!(allows(
        &["allow all", "deny all prefix={bob}"],
        Call,
        call(b"x{ada}")
    ));
}

#[test]
fn a_key_that_is_cut_in_messages_still_names_its_user() {
    assert!(
        Key(("p".repeat(300) + "{victim}").as_bytes())
            .to_string()
            .ends_with("p… of user victim")
    );
}

#[test]
fn all_of_a_users_data_is_denied_if_any_part_may_be() {
    let of_ada = Resource::AllData(Some(b"ada"));
    assert!(allows(&["allow all user=ada"], Write, of_ada));
    for partial in ["user=bob", "prefix={ada}", "user=ada dbname=notes"] {
        let rule = format!("allow read,write {partial}");
        assert!(!allows(&[&rule], Write, of_ada), "{rule}");
        assert!(!allows(&[&rule], Read, Resource::AllData(None)), "{rule}");
    }

    for (condition, spares_ada) in [
        ("user=bob", true),
        ("prefix=bills/{bob}", true),
        ("user=ada", false),
        ("prefix={ada}.plan", false),
        ("prefix=bills/", false),
        ("dbname=bills", false),
    ] {
        let denial = format!("deny read,write {condition}");
        let rules = ["allow all", &denial];
        assert_eq!(allows(&rules, Write, of_ada), spares_ada, "{denial}");
        assert!(!allows(&rules, Read, Resource::AllData(None)), "{denial}");
    }
}

#[test]
fn a_backfill_needs_the_right_to_call_with_any_key() {
    let any_key = Resource::CallWithAnyKey("notes.mend");
    assert!(allows(&["allow call procedure=notes.mend"], Call, any_key));

    for condition in ["user=ada", "prefix={ada}"] {
        let partial = format!("allow call {condition}");
        assert!(!allows(&[&partial], Call, any_key), "{partial}");
        let denial = format!("deny call {condition}");
        assert!(!allows(&["allow all", &denial], Call, any_key), "{denial}");
    }
    let rules = ["allow all", "deny call procedure=notes.wipe"];
    assert!(allows(&rules, Call, any_key));
}
