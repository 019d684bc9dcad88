//! Sending code is a right of its own.

use cirrus_auth::{Action, Policy, Resource, Rule, changes, needs};
use cirrus_proto::internal::v1::command::Kind;
use cirrus_proto::internal::v1::{
    Caller, CallerKind, Command, SqlExecute, StoredAccess, StoredAccount,
};
use cirrus_proto::v1::{
    BatchRequest, CallRequest, Role, SqlDatabase, SqlExecuteRequest, SqlRunRequest, SqlStatement,
    WriteOperation, sql_run_request, write_operation,
};

const SCRIPTS: &str = "allow call procedure=redis.eval";

/// Returns a policy in which eve has the role `r` with these rules.
fn policy(rules: &[&str]) -> Policy {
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
    Policy::new(access).unwrap()
}

fn may_run_scripts(rules: &[&str], caller: &Caller) -> bool {
    policy(rules)
        .decide(caller, Action::Call, &Resource::Script(b"{eve}"))
        .allowed
}

fn may_send(rule: &str, kind: &Kind) -> bool {
    let policy = policy(&["allow read,write", rule]);
    let eve = Caller::account("eve");
    let mut allowed = true;
    needs::of_command(&Command::of(&eve, kind.clone()), &mut |action, resource| {
        allowed &= policy.decide(&eve, action, &resource).allowed;
        Ok(())
    })
    .unwrap();
    allowed
}

fn request(sql: &str) -> SqlExecuteRequest {
    SqlExecuteRequest {
        database: Some(SqlDatabase {
            dbfile: 0,
            user: "eve".into(),
            dbname: "notes".into(),
        }),
        statements: vec![SqlStatement {
            sql: sql.into(),
            ..Default::default()
        }],
        request_id: None,
    }
}

fn script(sql: &str) -> Kind {
    Kind::SqlExecute(SqlExecute {
        request: Some(request(sql)),
        scripts: true,
        ..Default::default()
    })
}

/// Returns every kind of command that can carry the statement.
fn commands(sql: &str) -> [Kind; 4] {
    let request = request(sql);
    let operation = Some(write_operation::Operation::Sql(request.clone()));
    let action = Some(sql_run_request::Action::Statement(
        request.statements[0].clone(),
    ));
    [
        script(sql),
        Kind::Batch(BatchRequest {
            operations: vec![WriteOperation { operation }],
            request_id: None,
        }),
        Kind::SqlRun(Box::new(SqlRunRequest {
            database: request.database.clone(),
            action,
            ..Default::default()
        })),
        Kind::SqlExecute(SqlExecute {
            request: Some(request),
            ..Default::default()
        }),
    ]
}

#[test]
fn only_a_rule_that_names_scripts_allows_them() {
    let account = Caller::account("eve");
    let tenant = Caller {
        only_user: "eve".into(),
        read_only: true,
        ..account.clone()
    };
    let jwt = Caller {
        kind: CallerKind::Jwt.into(),
        roles: vec!["r".into()],
        ..account.clone()
    };
    for caller in [account, tenant, jwt] {
        assert!(may_run_scripts(&[SCRIPTS], &caller));
        for rule in [
            "allow all",
            "allow all user=$self",
            "allow read,write,call",
            "allow call procedure=redis",
        ] {
            assert!(!may_run_scripts(&[rule], &caller), "{rule}");
        }
        for rule in [
            "deny call",
            "deny all user=$self",
            "deny call procedure=redis",
        ] {
            assert!(!may_run_scripts(&[SCRIPTS, rule], &caller), "{rule}");
        }
    }
}

#[test]
fn an_administrator_runs_scripts_but_its_narrower_tokens_do_not() {
    let admin = Caller::account("admin");
    assert!(may_run_scripts(&[], &admin));
    assert!(!may_run_scripts(
        &[],
        &Caller {
            only_user: "eve".into(),
            ..admin.clone()
        }
    ));
    assert!(!may_run_scripts(
        &[],
        &Caller {
            read_only: true,
            ..admin.clone()
        }
    ));
    assert!(!may_run_scripts(
        &[],
        &Caller {
            only_roles: vec!["r".into()],
            ..admin
        }
    ));
}

#[test]
fn a_role_without_ddl_still_uses_rows_and_one_without_sql_does_not() {
    let statements = [
        "/* CREATE */ insert INTO t VALUES ('a; DROP TABLE t');",
        "WITH c AS (SELECT 1) DELETE FROM t",
        "PRAGMA foreign_keys = ON",
        "PRAGMA user_version",
        "BEGIN",
    ];
    for command in statements.into_iter().flat_map(commands) {
        assert!(may_send("deny ddl", &command), "{command:?}");
        assert!(may_send("deny sql dbname=other", &command), "{command:?}");
        assert!(!may_send("deny sql", &command), "{command:?}");
    }
}

#[test]
fn no_spelling_hides_ddl() {
    let statements = [
        "create temp view v AS SELECT 1",
        ";; -- SELECT\n\u{feff}DROP TABLE t",
        "/*/ SELECT */ ALTER TABLE t ADD y",
        "\u{a0}DROP TABLE t",
        " \x0bDROP TABLE t",
        "PRAGMA main.'USER_VERSION'(7)",
        "PRAGMA a b c d e f g h i j k l m n o p q user_version = 7",
        "VACUUM",
    ];
    let scripts = [
        "SELECT ';'; DROP TABLE t",
        "SELECT $a('); DROP TABLE t; --'",
        "SELECT :a(/*); DROP TABLE t; --*/",
    ];
    for command in statements
        .into_iter()
        .flat_map(commands)
        .chain(scripts.map(script))
    {
        assert!(may_send("allow call", &command), "{command:?}");
        assert!(!may_send("deny ddl", &command), "{command:?}");
    }
}

#[test]
fn rules_about_sql_that_would_do_nothing_are_refused() {
    for rule in [
        "allow read,sql",
        "allow ddl",
        "deny sql prefix=a",
        "deny ddl procedure=a",
    ] {
        assert!(Rule::parse(rule).is_err(), "{rule}");
    }
}

#[test]
fn nobody_changes_stored_functions_without_the_right_to_send_scripts() {
    let eve = Caller::account("eve");
    let functions = Resource::Key(b"redis/functions{eve}");
    assert!(
        !policy(&["allow write"])
            .decide(&eve, Action::Write, &functions)
            .allowed
    );
    assert!(
        !policy(&[SCRIPTS])
            .decide(&eve, Action::Write, &functions)
            .allowed
    );
    assert!(
        policy(&["allow write", SCRIPTS])
            .decide(&eve, Action::Write, &functions)
            .allowed
    );
    assert!(
        !policy(&[])
            .decide_for_library(("app", true), &[b"eve"], Action::Write, &functions)
            .allowed
    );
}

fn may_evaluate(rules: &[&str], caller: &Caller) -> bool {
    let policy = policy(rules);
    let request = CallRequest {
        key: "eve".into(),
        eval: Some(Box::default()),
        ..Default::default()
    };
    let mut allowed = true;
    needs::of_call(&request, false, &mut |action, resource| {
        allowed &= policy.decide(caller, action, &resource).allowed;
        Ok(())
    })
    .unwrap();
    allowed
}

#[test]
fn evaluating_code_takes_upload_and_scripts_and_is_never_for_end_users() {
    let eve = Caller::account("eve");
    assert!(may_evaluate(&["allow upload", SCRIPTS], &eve));
    assert!(!may_evaluate(&["allow all"], &eve));
    assert!(!may_evaluate(&[SCRIPTS], &eve));

    let with_jwt = Caller {
        kind: CallerKind::Jwt.into(),
        roles: vec!["r".to_owned()],
        ..eve.clone()
    };
    let for_one_user = Caller {
        only_user: "eve".into(),
        ..eve
    };
    for end_user in [with_jwt, for_one_user] {
        assert!(!may_evaluate(&["allow all", SCRIPTS], &end_user));
    }
}
