//! Reads a project's directory: its project file, libraries, modules, tests and schemas
//! (docs/procedures/deploying.md).

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use bytes::Bytes;
use cirrus_client::json::from_json;
use cirrus_client::v1::{
    DeployRequest, LibraryRoles, MissedTicks, Project, Role, ScheduleProcedureRequest, SourceFile,
};
use cirrus_proto::name::check_name;
use cirrus_proto::releases::DEFAULT_PROJECT;
use figment::providers::{Format as _, Toml};
use serde::Deserialize;

use crate::arguments::{Check, Missed, interval};
use crate::failure::CommandError;
use crate::library_directory::LibraryDirectory;
use crate::output::at;
use crate::project_sources::{read_modules, read_top_level};
use crate::schema_directory;

/// The file that makes a directory a project.
pub(crate) const PROJECT_FILE: &str = "cirrus-project.toml";

/// The contents of a project file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ProjectFile {
    name: String,
    #[serde(default)]
    skip_checks: Vec<Check>,
    /// The rules of each role.
    #[serde(default)]
    roles: BTreeMap<String, Vec<String>>,
    /// The roles of each library.
    #[serde(default)]
    library_roles: BTreeMap<String, Vec<String>>,
    #[serde(default)]
    schedules: BTreeMap<String, ScheduleEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ScheduleEntry {
    procedure: String,
    keys: Vec<String>,
    #[serde(default)]
    args: Vec<serde_json::Value>,
    every: String,
    missed: Option<Missed>,
}

/// What a project file says.
pub(crate) struct Manifest {
    /// Without libraries, modules, tests and schemas, which have their own files.
    pub(crate) project: Project,
    pub(crate) skip_checks: Vec<Check>,
}

impl Manifest {
    /// Reads a directory's project file, if it has one.
    pub(crate) fn read(directory: &Path) -> Result<Option<Manifest>, CommandError> {
        let path = directory.join(PROJECT_FILE);
        let parsed = match std::fs::read_to_string(&path) {
            Ok(text) => Manifest::parse(&text),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => Err(error.to_string()),
        };
        parsed
            .map(Some)
            .map_err(|problem| CommandError::local(at(&path, problem.trim_end())))
    }

    fn parse(text: &str) -> Result<Manifest, String> {
        let file: ProjectFile = Toml::from_str(text).map_err(|error| error.to_string())?;
        check_project_name(&file.name)?;

        let mut project = Project {
            name: file.name,
            ..Project::default()
        };
        for (name, rules) in file.roles {
            let role = Role { name, rules };
            let checked = cirrus_auth::changes::checked_role(&role)
                .map_err(|failure| format!("role {}: {}", role.name, failure.message))?;
            project.roles.push(checked);
        }
        for (library, roles) in file.library_roles {
            project.library_roles.push(LibraryRoles { library, roles });
        }
        for (name, entry) in file.schedules {
            let request = entry
                .into_request(&name)
                .map_err(|problem| format!("schedule {name}: {problem}"))?;
            project.schedules.push(request);
        }

        Ok(Manifest {
            project,
            skip_checks: file.skip_checks,
        })
    }
}

impl ScheduleEntry {
    fn into_request(self, name: &str) -> Result<ScheduleProcedureRequest, String> {
        let every = interval(&self.every).map_err(|problem| format!("every: {problem}"))?;
        let mut keys = self.keys.into_iter().map(Bytes::from);
        let first_key = keys.next().ok_or("keys: must contain at least one key")?;

        Ok(ScheduleProcedureRequest {
            name: name.to_owned(),
            procedure: self.procedure,
            key: first_key,
            more_keys: keys.collect(),
            values: self.args.iter().map(from_json).collect::<Result<_, _>>()?,
            every_ms: u64::try_from(every.as_millis()).unwrap_or(u64::MAX),
            missed_ticks: MissedTicks::from(self.missed.unwrap_or(Missed::Skip)).into(),
            ..Default::default()
        })
    }
}

pub(crate) fn check_project_name(name: &str) -> Result<(), String> {
    if name == DEFAULT_PROJECT {
        return Err(format!(
            "name: {name} is reserved for libraries without a project"
        ));
    }
    check_name("name", name).map_err(|failure| failure.message)
}

/// Returns the request that deploys a directory. Without a project file, its libraries and schemas
/// belong to no project.
pub(crate) fn deploy_request(path: &Path, author: String) -> Result<DeployRequest, CommandError> {
    let directory = LibraryDirectory::new(path);
    let libraries = read_top_level(&directory)?;
    let manifest = match Manifest::read(path)? {
        Some(manifest) => manifest,
        None if libraries.is_empty() => {
            let problem = format!(
                "there is neither a {PROJECT_FILE} nor a library; create a project with `cirrus \
                 init`"
            );
            return Err(CommandError::local(at(path, problem)));
        }
        None => Manifest {
            project: Project {
                name: DEFAULT_PROJECT.to_owned(),
                ..Project::default()
            },
            skip_checks: Vec::new(),
        },
    };

    let project = Project {
        libraries,
        modules: read_modules(&directory)?,
        tests: read_tests(&directory)?,
        schemas: schema_directory::read(path)?,
        ..manifest.project
    };
    Ok(DeployRequest {
        project: Some(project),
        skip_checks: manifest
            .skip_checks
            .into_iter()
            .map(Check::number)
            .collect(),
        author,
        ..Default::default()
    })
}

fn read_tests(directory: &LibraryDirectory) -> Result<Vec<SourceFile>, CommandError> {
    let mut files = Vec::new();
    for path in directory.test_files()? {
        let source = std::fs::read(&path).map_err(|error| at(&path, error))?;
        files.push(SourceFile {
            name: path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned(),
            source: source.into(),
        });
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistake_in_a_project_file_is_named() {
        for (text, expected) in [
            ("", "missing field `name`"),
            ("name = 'default'", "reserved"),
            ("name = 'a'\n[role]", "unknown field `role`"),
            ("name = 'a'\nskip_checks = ['all']", "unknown variant `all`"),
            (
                "name = 'a'\nroles.member = ['permit call']",
                "role member: ",
            ),
            (
                "name = 'a'\nschedules.s = { procedure = 'a.f', keys = [], every = '1h' }",
                "schedule s: keys",
            ),
        ] {
            let problem = Manifest::parse(text).err().unwrap_or_default();
            assert!(problem.contains(expected), "{text}: {problem}");
        }
    }
}
