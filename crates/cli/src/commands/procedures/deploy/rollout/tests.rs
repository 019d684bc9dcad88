use std::cell::RefCell;
use std::collections::BTreeMap;

use cirrus_client::v1::LibraryRequirement;
use cirrus_client::{Failure, Reason};

use super::*;

/// A fake cluster that stores and activates libraries like a real one, and logs all requested
/// changes.
#[derive(Default)]
struct Cluster {
    libraries: RefCell<BTreeMap<String, Entry>>,
    /// The dbnames whose new schemas are in force.
    schemas: RefCell<Vec<String>>,
    log: RefCell<Vec<String>>,
    /// The number of the change that fails, counted from 0.
    fails_at: Option<usize>,
    /// Whether it ignores pins, like nodes that run an older version of Cirrus.
    ignores_pins: bool,
    /// Whether every rollback fails.
    refuses_rollbacks: bool,
    /// What somebody else does whenever an activation of this library was requested.
    rival: Option<Rival>,
}

struct Rival {
    after_activating: &'static str,
    act: fn(&mut BTreeMap<String, Entry>),
}

#[derive(Clone, Default)]
struct Entry {
    versions: Vec<Library>,
    last_version: u64,
    active: Vec<u64>,
    canary: Option<Canary>,
}

impl Cluster {
    fn with(libraries: &[(&str, u64)]) -> Cluster {
        let cluster = Cluster::default();
        for &(name, version) in libraries {
            let header = Library {
                name: name.to_owned(),
                version,
                ..Library::default()
            };
            let entry = Entry {
                versions: vec![header],
                last_version: version,
                active: vec![version],
                canary: None,
            };
            cluster
                .libraries
                .borrow_mut()
                .insert(name.to_owned(), entry);
        }
        cluster
    }

    fn active(&self) -> Vec<Library> {
        let active = |entry: &Entry| {
            let version = *entry.active.last()?;
            entry
                .versions
                .iter()
                .find(|header| header.version == version)
                .cloned()
        };
        self.libraries
            .borrow()
            .values()
            .filter_map(active)
            .collect()
    }

    /// Returns the active version and the stored versions of each library.
    fn state(&self) -> Vec<(String, u64, Vec<u64>)> {
        let libraries = self.libraries.borrow();
        let state = libraries.iter().map(|(name, entry)| {
            let stored = entry.versions.iter().map(|header| header.version).collect();
            (
                name.clone(),
                entry.active.last().copied().unwrap_or(0),
                stored,
            )
        });
        state.collect()
    }

    fn change(&self, what: String) -> Result<(), ClientError> {
        let mut log = self.log.borrow_mut();
        log.push(what);
        match self.fails_at {
            Some(at) if at + 1 == log.len() => {
                Err(Failure::new(Reason::NoLeader, "no leader").into())
            }
            _ => Ok(()),
        }
    }

    fn not_found(name: &str) -> ClientError {
        Failure::new(Reason::LibraryNotFound, name).into()
    }
}

impl Registry for Cluster {
    async fn upload(
        &self,
        request: UploadLibraryRequest,
    ) -> Result<UploadLibraryResponse, ClientError> {
        let pins: Vec<String> = request
            .pins
            .iter()
            .map(|pin| format!("{}@{}", pin.name, pin.version))
            .collect();
        self.change(format!("upload {} [{}]", request.name, pins.join(" ")))?;
        let mut libraries = self.libraries.borrow_mut();
        let entry = libraries.entry(request.name.clone()).or_default();
        entry.last_version += 1;
        let requires = request
            .pins
            .iter()
            .filter(|_| !self.ignores_pins)
            .map(|pin| LibraryRequirement {
                written: pin.name.clone(),
                name: pin.name.clone(),
                version: pin.version,
            });
        let version = entry.last_version;
        let header = Library {
            name: request.name,
            version,
            requires: requires.collect(),
            ..Library::default()
        };
        entry.versions.push(header.clone());
        if entry.active.is_empty() {
            entry.active.push(version);
        }
        let active_version = *entry.active.last().unwrap_or(&0);
        let activation = LibraryActivation {
            active_version,
            canary_version: entry.canary.map_or(0, |canary| canary.version),
            canary_percent: entry.canary.map_or(0, |canary| canary.percent),
            ..LibraryActivation::default()
        };
        Ok(UploadLibraryResponse {
            library: Some(header),
            activation: Some(activation),
            warnings: Vec::new(),
        })
    }

    async fn activate(
        &self,
        request: ActivateLibraryRequest,
    ) -> Result<LibraryActivation, ClientError> {
        let outcome = self.change(format!("activate {}@{}", request.name, request.version));
        let mut libraries = self.libraries.borrow_mut();
        if let Some(rival) = &self.rival
            && rival.after_activating == request.name
        {
            (rival.act)(&mut libraries);
        }
        outcome?;

        let entry = libraries
            .get_mut(&request.name)
            .ok_or_else(|| Cluster::not_found(&request.name))?;
        if request.canary_percent == 0 {
            entry.active.push(request.version);
            entry.canary = None;
        } else {
            entry.canary = Some(Canary {
                version: request.version,
                percent: request.canary_percent,
            });
        }
        Ok(LibraryActivation {
            active_version: *entry.active.last().unwrap_or(&0),
            ..LibraryActivation::default()
        })
    }

    async fn rollback(
        &self,
        request: RollbackLibraryRequest,
    ) -> Result<LibraryActivation, ClientError> {
        if self.refuses_rollbacks {
            return Err(Failure::new(Reason::NoLeader, "no leader").into());
        }
        self.change(format!("rollback {}", request.name))?;
        let mut libraries = self.libraries.borrow_mut();
        let entry = libraries
            .get_mut(&request.name)
            .ok_or_else(|| Cluster::not_found(&request.name))?;
        entry.active.pop();
        let active_version = *entry.active.last().unwrap_or(&0);
        Ok(LibraryActivation {
            active_version,
            ..LibraryActivation::default()
        })
    }

    async fn versions(&self, name: &str) -> Result<ListLibraryVersionsResponse, ClientError> {
        let libraries = self.libraries.borrow();
        let entry = libraries
            .get(name)
            .ok_or_else(|| Cluster::not_found(name))?;
        let active_version = *entry.active.last().unwrap_or(&0);
        let activation = Some(LibraryActivation {
            active_version,
            ..LibraryActivation::default()
        });
        Ok(ListLibraryVersionsResponse {
            versions: entry.versions.clone(),
            activation,
            ..Default::default()
        })
    }

    async fn delete(&self, name: &str, version: u64) -> Result<bool, ClientError> {
        self.change(format!("delete {name}@{version}"))?;
        let mut libraries = self.libraries.borrow_mut();
        let pins = |header: &Library| {
            header
                .requires
                .iter()
                .any(|pin| pin.name == name && (version == 0 || pin.version == version))
        };
        if libraries
            .values()
            .any(|entry| entry.versions.iter().any(pins))
        {
            return Err(Failure::new(Reason::LibraryInUse, format!("{name} is required")).into());
        }
        if version == 0 {
            return Ok(libraries.remove(name).is_some());
        }
        let entry = libraries
            .get_mut(name)
            .ok_or_else(|| Cluster::not_found(name))?;
        entry.versions.retain(|header| header.version != version);
        Ok(true)
    }

    async fn put_schema(
        &self,
        request: SqlPutSchemaRequest,
    ) -> Result<SqlPutSchemaResponse, ClientError> {
        self.change(format!("put schema {}", request.dbname))?;
        self.schemas.borrow_mut().push(request.dbname);
        Ok(SqlPutSchemaResponse {
            version: 4,
            changed: true,
            ..Default::default()
        })
    }

    async fn withdraw_schema(&self, dbname: &str, version: u64) -> Result<(), ClientError> {
        self.change(format!("withdraw schema {dbname} {version}"))?;
        self.schemas.borrow_mut().retain(|name| name != dbname);
        Ok(())
    }
}

fn schemas() -> [SqlPutSchemaRequest; 2] {
    ["orders", "users"].map(|dbname| SqlPutSchemaRequest {
        dbname: dbname.to_owned(),
        ..Default::default()
    })
}

fn planned(name: &str, change: Change, requires: &[&str]) -> Planned {
    Planned {
        name: name.to_owned(),
        source: name.to_owned().into(),
        active: None,
        change,
        requires: requires.iter().map(|&name| name.to_owned()).collect(),
    }
}

/// Returns a plan: `text` is new, `stock` has changed, `shop` is deployed because it requires
/// `stock`, and `idle` stays the same.
fn plan() -> Vec<Planned> {
    vec![
        planned("text", Change::New, &[]),
        planned("idle", Change::None, &[]),
        planned("stock", Change::Source, &["text", "idle"]),
        planned(
            "shop",
            Change::Requires(vec!["stock".to_owned()]),
            &["stock"],
        ),
    ]
}

fn cluster() -> Cluster {
    Cluster::with(&[("idle", 5), ("stock", 2), ("shop", 7)])
}

#[tokio::test]
async fn all_is_stored_before_anything_is_activated() {
    let cluster = cluster();
    let deployed = roll_out(&cluster, &plan(), &schemas(), &cluster.active(), "ada")
        .await
        .expect("nothing fails");
    let log = cluster.log.take();
    assert_eq!(
        log,
        [
            "upload text []",
            "upload stock [idle@5 text@1]",
            "upload shop [stock@3]",
            "put schema orders",
            "put schema users",
            "activate stock@3",
            "activate shop@8",
        ]
    );
    let versions: Vec<_> = deployed
        .libraries
        .iter()
        .map(|deployed| (deployed.previous_version, deployed.version))
        .collect();
    assert_eq!(versions, [(None, 1), (Some(2), 3), (Some(7), 8)]);
    let undo = commands_to_undo(&deployed);
    assert_eq!(
        undo,
        [
            "cirrus proc rollback shop",
            "cirrus proc rollback stock",
            "cirrus proc delete stock@3",
            "cirrus proc delete text",
            "cirrus sql schema withdraw users 4",
            "cirrus sql schema withdraw orders 4",
        ]
    );
}

#[tokio::test]
async fn whatever_fails_all_is_as_it_was() {
    for fails_at in 0..7 {
        let cluster = Cluster {
            fails_at: Some(fails_at),
            ..cluster()
        };
        let before = cluster.state();
        let aborted = roll_out(&cluster, &plan(), &schemas(), &cluster.active(), "ada")
            .await
            .expect_err("one change fails");
        assert_eq!(aborted.not_undone, Vec::<String>::new(), "{fails_at}");
        assert_eq!(
            cluster.state(),
            before,
            "the change {fails_at} fails: {:?}",
            cluster.log.take()
        );
        assert_eq!(cluster.schemas.take(), Vec::<String>::new(), "{fails_at}");
        assert_eq!(aborted.undone.len(), fails_at.min(5));
    }
}

#[tokio::test]
async fn a_canary_is_as_it_was_after_a_failure_and_after_the_commands_to_undo() {
    let canary = Some(Canary {
        version: 1,
        percent: 10,
    });
    // The rollout makes seven changes, so the last one succeeds.
    for fails_at in 0..=7 {
        let cluster = Cluster {
            fails_at: Some(fails_at),
            ..cluster()
        };
        if let Some(stock) = cluster.libraries.borrow_mut().get_mut("stock") {
            stock.canary = canary;
        }

        match roll_out(&cluster, &plan(), &schemas(), &cluster.active(), "ada").await {
            Ok(changes) => {
                let commands = commands_to_undo(&changes).join("; ");
                let expected = "rollback stock; cirrus proc activate stock@1 --canary 10";
                assert!(commands.contains(expected), "{commands}");
            }
            Err(_) => assert_eq!(
                cluster.libraries.borrow()["stock"].canary,
                canary,
                "{fails_at}"
            ),
        }
    }
}

#[tokio::test]
async fn what_cannot_be_undone_is_said() {
    // The last activation fails, and then every rollback fails, too.
    let cluster = Cluster {
        fails_at: Some(6),
        refuses_rollbacks: true,
        ..cluster()
    };
    let aborted = roll_out(&cluster, &plan(), &schemas(), &cluster.active(), "ada")
        .await
        .expect_err("one change fails");
    assert_eq!(aborted.step, "activating shop@8");
    assert_eq!(
        aborted.undone,
        ["shop@8 was removed; calls run version 7 as before"]
    );
    assert_eq!(
        aborted.not_undone,
        [
            "stock@3 (no leader): cirrus proc rollback stock, then cirrus proc delete stock@3",
            "text@1 (text is required): cirrus proc delete text",
            "schema users version 4 is in force, since the libraries above may need it: cirrus sql \
             schema withdraw users 4",
            "schema orders version 4 is in force, since the libraries above may need it: cirrus \
             sql schema withdraw orders 4",
        ]
    );
    let error = format!("{:?}", CommandError::from(aborted));
    assert!(
        error.contains("not undone: stock@3") && error.contains("activating shop@8: no leader"),
        "{error}"
    );
}

#[tokio::test]
async fn an_unpinned_version_is_not_activated() {
    let cluster = Cluster {
        ignores_pins: true,
        ..cluster()
    };
    let before = cluster.state();
    let aborted = roll_out(&cluster, &plan(), &schemas(), &cluster.active(), "ada")
        .await
        .expect_err("pins are ignored");
    assert_eq!(aborted.step, "storing stock");
    assert_eq!(cluster.state(), before);
}

#[tokio::test]
async fn what_somebody_else_activated_stays() {
    let rival = Rival {
        after_activating: "shop",
        act: |libraries| libraries.get_mut("stock").unwrap().active.extend([2, 1]),
    };
    let cluster = Cluster {
        fails_at: Some(6),
        rival: Some(rival),
        ..cluster()
    };
    let aborted = roll_out(&cluster, &plan(), &schemas(), &cluster.active(), "ada")
        .await
        .expect_err("one fails");
    assert!(
        aborted
            .undone
            .contains(&"stock@3 was removed; calls run version 1, by somebody else".to_owned())
    );
    assert!(!cluster.log.borrow().contains(&"rollback stock".to_owned()));
}
