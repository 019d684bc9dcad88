//! An end user reaches only her own data, unless a rule names more.

use super::*;

/// Returns the subject eve, who has the default role `r`.
fn eve() -> Caller {
    Caller {
        kind: CallerKind::Jwt.into(),
        name: "eve".into(),
        roles: vec!["r".to_owned()],
        default_role_count: 1,
        ..Caller::default()
    }
}

fn may_call(policy: &Policy, caller: &Caller, key: &[u8]) -> bool {
    let call = Resource::Call {
        procedure: "shop.buy",
        key,
        read_only: false,
    };
    policy.decide(caller, Action::Call, &call).allowed
}

#[test]
fn a_default_role_reaches_only_the_subjects_data() {
    let policy = with_rules(&["allow all"]);
    let derived = token::derive(&eve(), &CreateTokenRequest::default(), 1, 0).unwrap();
    let mut also_by_claim = eve();
    also_by_claim.roles.push("r".to_owned());

    for caller in [eve(), derived, also_by_claim] {
        let may = |action, resource| policy.decide(&caller, action, &resource).allowed;
        assert!(may(Write, Key(b"{eve}.mail")));
        assert!(!may(Write, Key(b"{bob}.mail")));
        assert!(!may(Read, Prefix(b"")));
        assert!(!may(Read, Databases(None)));
        assert!(!may(Action::Upload, Request("")));
        assert!(!may_call(&policy, &caller, b"bob"));
        assert!(!policy.reaches_user(&caller, b"bob"));
    }
}

#[test]
fn a_condition_a_claim_or_a_shared_function_grants_more() {
    for rule in ["allow call user=acme", "allow call prefix=ac"] {
        assert!(may_call(
            &with_rules(&["allow call", rule]),
            &eve(),
            b"acme"
        ));
    }

    let by_claim = Caller {
        default_role_count: 0,
        ..eve()
    };
    let guest = Caller {
        is_guest: true,
        ..eve()
    };
    for caller in [by_claim, guest] {
        assert!(may_call(&with_rules(&["allow call"]), &caller, b"acme"));
    }
}

#[test]
fn the_default_roles_of_an_upgraded_cluster_are_confined_too() {
    let mut stored = with_rules(&["allow call"]).stored().clone();
    stored.confines_default_roles = false;
    let policy = Policy::new(stored).unwrap();

    assert!(may_call(&policy, &eve(), b"eve"));
    assert!(!may_call(&policy, &eve(), b"bob"));
}

/// Returns the rules in each line of the trust model that begins with `start`.
fn documented_roles(start: &str) -> Vec<Vec<&'static str>> {
    let page = include_str!("../../../../../docs/security/end-users.md");
    let is_rule = |text: &&str| text.starts_with("allow ") || text.starts_with("deny ");
    let roles: Vec<Vec<&str>> = page
        .lines()
        .filter(|line| line.starts_with(start))
        .map(|line| line.split(['`', '\'']).filter(is_rule).collect())
        .collect();
    assert!(!roles.is_empty(), "no line begins with {start:?}");
    roles
}

#[test]
fn no_role_in_the_trust_models_table_opens_another_users_data() {
    for rules in documented_roles("| ") {
        // Even as a role from a claim, which is not confined.
        let by_claim = Caller {
            default_role_count: 0,
            ..eve()
        };
        let policy = with_rules(&rules);
        assert!(!policy.reaches_user(&by_claim, b"bob"), "{rules:?}");
    }
}

#[test]
fn the_trust_models_end_users_only_call_procedures_on_their_own_data() {
    let by_token = Caller {
        only_user: "eve".into(),
        ..Caller::account("ada")
    };
    for (start, caller) in [
        ("| an end user", eve()),
        ("cirrus role set", eve()),
        ("cirrus role set visitor", by_token),
    ] {
        for rules in documented_roles(start) {
            let policy = with_rules(&rules);
            assert!(may_call(&policy, &caller, b"eve"), "{rules:?}");
            assert!(!may_call(&policy, &caller, b"bob"), "{rules:?}");

            for resource in [Key(b"{eve}.balance"), Database(b"eve", "shop")] {
                assert!(!policy.decide(&caller, Read, &resource).allowed);
                assert!(!policy.decide(&caller, Write, &resource).allowed);
            }
        }
    }
}

#[test]
fn only_a_claim_makes_a_subject_an_administrator() {
    let policy = with_rules(&["allow upload"]);
    let mut caller = eve();
    assert!(!policy.may_administer(&caller));

    caller.default_role_count = 0;
    assert!(policy.may_administer(&caller));
}
