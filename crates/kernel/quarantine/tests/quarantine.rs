//! What an incident blocks, and how nodes come to agree on incidents.
#![allow(clippy::unwrap_used)]

use cirrus_platform::SystemClock;
use cirrus_proto::internal::v1::{Caller, CallerKind, Incident};
use cirrus_proto::v1::CallRequest;
use cirrus_proto::{Principal, Reason};
use cirrus_quarantine::{
    Cause, Code, Incidents, Quarantine, QuarantineSettings, Suspect, Taint, simulate_faults,
};
use proptest::prelude::*;

fn settings() -> QuarantineSettings {
    QuarantineSettings {
        node_id: 1,
        encrypts: false,
        clock: SystemClock::new(|| 0),
    }
}

/// Returns the incident's id.
fn crash(quarantine: &Quarantine, suspect: &Suspect<'_>) -> String {
    simulate_faults(|_| Some(Cause::Fault { signal: "SIGSEGV" }));
    run_until_aborted(quarantine, suspect)
}

fn stall(quarantine: &Quarantine, suspect: &Suspect<'_>) {
    simulate_faults(|_| Some(Cause::Stall));
    run_until_aborted(quarantine, suspect);
}

fn run_until_aborted(quarantine: &Quarantine, suspect: &Suspect<'_>) -> String {
    quarantine.check(suspect).unwrap();
    let failure = quarantine.run(suspect, || ()).unwrap_err();
    assert_eq!(failure.reason, Reason::Quarantined);
    failure.metadata["incident"].clone()
}

fn account(name: &'static str) -> Caller {
    Caller {
        kind: CallerKind::Account.into(),
        name: name.into(),
        ..Default::default()
    }
}

fn sql<'a>(caller: &'a Caller, user: &'a [u8]) -> Suspect<'a> {
    Suspect {
        code: Code::Sql(&[]),
        principal: Principal::Client(caller),
        user,
    }
}

fn call(procedure: &str, argument: &'static str) -> CallRequest {
    CallRequest {
        procedure: procedure.into(),
        args: vec![argument.into()],
        ..Default::default()
    }
}

#[test]
fn a_crash_blocks_its_request_and_its_user_but_nobody_else() {
    let quarantine = Quarantine::new(settings());
    let shop = account("shop");
    crash(
        &quarantine,
        &Suspect {
            code: Code::Call(&call("l.f", "poison")),
            principal: Principal::Client(&shop),
            user: b"eve",
        },
    );
    let is_blocked = |caller: &Caller, user: &[u8], request| {
        quarantine
            .check(&Suspect {
                code: Code::Call(&request),
                principal: Principal::Client(caller),
                user,
            })
            .is_err()
    };

    let renewed = Caller {
        token_ids: vec![7],
        expires_at_ms: 9,
        ..shop.clone()
    };
    assert!(is_blocked(&renewed, b"eve", call("l@2.f", "other")));
    assert!(is_blocked(&shop, b"ada", call("l.f", "poison")));

    assert!(!is_blocked(&shop, b"ada", call("l.f", "other")));
    assert!(!is_blocked(&shop, b"eve", call("l.g", "poison")));
    assert!(!is_blocked(&account("bank"), b"eve", call("l.f", "poison")));
}

#[test]
fn a_procedure_without_arguments_goes_on_for_other_users() {
    let quarantine = Quarantine::new(settings());
    let request = CallRequest {
        procedure: "l.f".into(),
        ..Default::default()
    };
    let eve = Suspect {
        code: Code::Call(&request),
        principal: Principal::Client(&account("shop")),
        user: b"eve",
    };
    crash(&quarantine, &eve);
    assert!(quarantine.check(&eve).is_err());
    quarantine
        .check(&Suspect {
            user: b"ada",
            ..eve
        })
        .unwrap();
}

#[test]
fn new_keys_cause_no_incidents_without_end() {
    let quarantine = Quarantine::new(settings());
    let shop = account("shop");
    for user in [b"a", b"b", b"c"] {
        crash(&quarantine, &sql(&shop, user));
    }
    assert!(quarantine.check(&sql(&shop, b"d")).is_err());
    quarantine.check(&sql(&account("bank"), b"d")).unwrap();
}

#[test]
fn new_end_users_cause_no_incidents_without_end_and_do_not_block_their_account() {
    let quarantine = Quarantine::new(settings());
    let end_user = |number: u8| Caller {
        only_user: vec![number].into(),
        ..account("shop")
    };
    for number in 0..8 {
        crash(&quarantine, &sql(&end_user(number), &[number]));
    }
    assert!(quarantine.check(&sql(&end_user(9), &[9])).is_err());
    quarantine.check(&sql(&account("shop"), &[0])).unwrap();
}

#[test]
fn readers_of_data_that_stalls_are_served_elsewhere() {
    let quarantine = Quarantine::new(settings());
    let request = call("board.list", "first page");
    let mut readers = vec![account("shop")];
    readers.extend((0..9).map(|number| Caller {
        only_user: vec![number].into(),
        ..account("shop")
    }));

    for reader in &readers {
        let read = |workspace: &'static str| Suspect {
            code: Code::Call(&request),
            principal: Principal::Client(reader),
            user: workspace.as_bytes(),
        };
        for poisoned in ["a", "b", "c"] {
            stall(&quarantine, &read(poisoned));
            assert!(quarantine.check(&read(poisoned)).is_err());
        }
        quarantine.check(&read("healthy")).unwrap();
    }
}

#[test]
fn stalls_of_a_handler_block_no_other_user_and_displace_no_crash() {
    let quarantine = Quarantine::new(settings());
    crash(&quarantine, &Suspect::definition(b"bad"));
    for number in 0..300_u32 {
        let handler = Suspect {
            code: Code::Handler("l.f"),
            principal: Principal::Cluster,
            user: &number.to_le_bytes(),
        };
        stall(&quarantine, &handler);
    }

    assert_eq!(quarantine.incidents().all().len(), 1 + 256);
    assert!(quarantine.check(&Suspect::definition(b"bad")).is_err());
    assert_eq!(quarantine.taint(), Taint::Crashed);
}

#[test]
fn a_caller_whose_own_code_keeps_stalling_is_blocked_for_all_users() {
    let quarantine = Quarantine::new(settings());
    let shop = account("shop");
    for user in [b"a", b"b", b"c"] {
        stall(&quarantine, &sql(&shop, user));
    }
    assert!(quarantine.check(&sql(&shop, b"d")).is_err());
    quarantine.check(&sql(&account("bank"), b"a")).unwrap();
}

#[test]
fn a_stall_expires_and_a_crash_does_not() {
    let quarantine = Quarantine::new(settings());
    let slow = Suspect::definition(b"slow");
    let bad = Suspect::definition(b"bad");
    stall(&quarantine, &slow);
    crash(&quarantine, &bad);

    quarantine.change(|incidents| incidents.expire(15 * 60_000 - 1));
    let refusal = quarantine.check(&slow).unwrap_err();
    assert!(refusal.message.contains("15 minutes"), "{refusal}");

    quarantine.change(|incidents| incidents.expire(15 * 60_000));
    quarantine.check(&slow).unwrap();

    quarantine.change(|incidents| incidents.expire(u64::MAX));
    assert!(quarantine.check(&bad).is_err());
}

#[test]
fn a_corrected_source_can_be_uploaded() {
    let quarantine = Quarantine::new(settings());
    for source in ["bad", "worse", "worst"] {
        crash(&quarantine, &Suspect::definition(source.as_bytes()));
    }
    assert!(quarantine.check(&Suspect::definition(b"bad")).is_err());
    quarantine.check(&Suspect::definition(b"good")).unwrap();
}

#[test]
fn one_lift_covers_all_nodes_but_no_later_incident() {
    let suspect = Suspect::definition(b"bad");
    let quarantine = Quarantine::new(settings());
    let other_node = Quarantine::new(settings());
    let id = crash(&quarantine, &suspect);
    crash(&other_node, &suspect);
    quarantine.change(|incidents| incidents.merge(other_node.incidents().all().to_vec()));

    quarantine.change(|incidents| incidents.lift(&id));
    crash(&quarantine, &suspect);
    quarantine.change(|incidents| incidents.lift(&id));
    assert!(quarantine.check(&suspect).is_err());
}

#[test]
fn a_cluster_that_can_erase_users_notes_no_names() {
    let quarantine = Quarantine::new(QuarantineSettings {
        encrypts: true,
        ..settings()
    });
    crash(
        &quarantine,
        &sql(
            &Caller {
                kind: CallerKind::Jwt.into(),
                ..account("mallory")
            },
            b"mallory",
        ),
    );
    assert!(!format!("{:?}", quarantine.incidents()).contains("mallory"));
}

fn any_list() -> impl Strategy<Value = Vec<Incident>> {
    let incident = |(number, is_lifted): (u64, bool)| Incident {
        id: number.to_string(),
        at_ms: number / 3,
        is_lifted,
        ..Default::default()
    };
    prop::collection::vec((0..400_u64, any::<bool>()).prop_map(incident), 0..300)
}

proptest! {
    #[test]
    fn nodes_agree_in_whichever_order_they_hear_from_each_other(a in any_list(), b in any_list(), c in any_list()) {
        let merged = |lists: &[&[Incident]]| {
            let mut incidents = Incidents::default();
            lists.iter().for_each(|list| incidents.merge(list.to_vec()));
            incidents
        };
        prop_assert_eq!(merged(&[&a, &b, &c]), merged(&[&c, merged(&[&b, &a]).all(), &c, &a]));
    }
}
