//! The arguments of the commands for backups and the past.

use std::ffi::OsString;

use cirrus_client::v1::retention::Rule;
use cirrus_client::v1::{RequestId, Retention};
use clap::{ArgGroup, Args, Subcommand};

use crate::moments;

#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back the cluster up while it serves. The first URL becomes the cluster's archive: from then
    /// on, all changes are written there too.
    Create {
        /// A directory that all nodes share, s3://BUCKET/PATH, gs://BUCKET/PATH or
        /// az://CONTAINER/PATH. [default: the cluster's archive]
        #[arg(value_parser = url)]
        url: Option<String>,
        /// Copy all data, even if an earlier copy and the log since then would do.
        #[arg(long)]
        full: bool,
        /// Make this one backup, and do not make the URL the cluster's archive.
        #[arg(long)]
        once: bool,
        /// Return as soon as the backup has begun.
        #[arg(long)]
        no_wait: bool,
    },
    /// Show where the cluster writes, how far behind that is, and the running backup.
    Status,
    /// List the backups at a URL, and the times that can be restored. With a URL, this needs no
    /// cluster.
    List {
        /// [default: the cluster's archive]
        #[arg(value_parser = url)]
        url: Option<String>,
    },
    /// Read and check every file; exit 1 if one is damaged or missing. With a URL, this needs no
    /// cluster.
    Verify {
        /// [default: the cluster's archive]
        #[arg(value_parser = url)]
        url: Option<String>,
    },
    /// Delete old backups, and the files that only they need. With a URL, this needs no cluster.
    Prune {
        /// [default: the cluster's archive]
        #[arg(value_parser = url)]
        url: Option<String>,
        /// A number of backups, such as 7, or how far back restores must reach, such as 30d.
        #[arg(long, value_name = "N|DURATION", value_parser = retention)]
        keep: Retention,
        /// Show what would be deleted, and delete nothing.
        #[arg(long)]
        dry_run: bool,
    },
    /// Make the cluster back itself up to its archive regularly.
    #[command(group(ArgGroup::new("when").required(true)))]
    Schedule {
        /// The time between two backups, such as 6h or 1d.
        #[arg(long, value_name = "DURATION", group = "when")]
        #[arg(value_parser = moments::parse_duration)]
        every: Option<u64>,
        /// Prune after each backup: a number of backups, such as 7, a time, such as 30d, or `all`.
        /// [default: as before; at first, all]
        #[arg(long, value_name = "N|DURATION", value_parser = retention, conflicts_with = "off")]
        keep: Option<Retention>,
        /// End the schedule. The changes are still archived.
        #[arg(long, group = "when")]
        off: bool,
    },
    /// Stop writing to a URL. Its complete backups stay.
    Stop {
        /// [default: the cluster's archive]
        #[arg(value_parser = url)]
        url: Option<String>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// Where the backups are. The nodes read them, so they must be able to reach it.
    #[arg(value_parser = url)]
    pub(crate) url: String,
    /// Restore the changes up to this time, such as '10 minutes ago' or 2026-03-01T14:30:00Z.
    /// [default: all changes]
    #[arg(long, value_name = "TIME", value_parser = moments::parse)]
    pub(crate) at: Option<u64>,
    /// Restore the changes before this request, as `cirrus history` shows it.
    #[arg(long, value_name = "REQUEST", value_parser = request_id, conflicts_with = "at")]
    pub(crate) before: Option<RequestId>,
    /// Restore exactly this backup. With --at or --before: begin with this backup.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) backup: Option<u64>,
    /// Set the restored timers and messages aside, until `cirrus proc timers retry` lets them run.
    #[arg(long)]
    pub(crate) pause_timers: bool,
    /// Take the key ring from these newer backups of the same cluster. That is needed if the
    /// cluster has erased users or rotated its keys since it last wrote to the URL.
    #[arg(long, value_name = "URL", value_parser = url)]
    pub(crate) key_ring_from: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct HistoryArgs {
    /// Show only changes of this user's databases, and of keys with this hash tag. For a key
    /// without a hash tag, name the key.
    #[arg(value_parser = super::non_empty())]
    pub(crate) user: Option<OsString>,
    /// Show only changes that these procedures made.
    #[arg(long, value_name = "LIBRARY[@VERSION][.FUNCTION]")]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) procedure: Option<String>,
    /// Begin at this time.
    #[arg(long, value_name = "TIME", value_parser = moments::parse, default_value = "1 day ago")]
    pub(crate) since: u64,
    /// Show at most this many changes, the latest ones.
    #[arg(long, value_name = "N", default_value_t = 1000)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) limit: u32,
}

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("moment").required(true)))]
pub(crate) struct RestoreUserArgs {
    /// A user's data consists of the user's databases, timers and undelivered messages, and of the
    /// keys with the user's name as their hash tag.
    #[arg(value_name = "USER", required_unless_present_any = ["changed_by", "undo"])]
    pub(crate) users: Vec<OsString>,
    /// Return to this time, such as '10 minutes ago' or 2026-03-01T14:30:00Z.
    #[arg(long, value_name = "TIME", group = "moment", value_parser = moments::parse)]
    pub(crate) at: Option<u64>,
    /// Return to just before this request, as `cirrus history` shows it.
    #[arg(long, value_name = "REQUEST", group = "moment", value_parser = request_id)]
    pub(crate) before: Option<RequestId>,
    /// Return each user to just before these procedures first changed that user. Without USER: all
    /// users whom they changed. PROJECT@RELEASE names the libraries that a release has added or
    /// changed, and `LIBRARY[@VERSION][.FUNCTION]` names one library.
    #[arg(long, value_name = "PROCEDURES", group = "moment")]
    #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(crate) changed_by: Option<String>,
    /// Return each user of an earlier restore to just before it. That restore has printed its id,
    /// and `cirrus history` shows it as the transaction.
    #[arg(long, value_name = "RESTORE", group = "moment", value_parser = restore_id)]
    pub(crate) undo: Option<u64>,
    /// How far back --before and --changed-by search. [default: the time of the release or
    /// version, or else 1 day ago]
    #[arg(long, value_name = "TIME", value_parser = moments::parse)]
    #[arg(conflicts_with_all = ["at", "undo"])]
    pub(crate) since: Option<u64>,
    /// Leave the user as it is, and store the old keys and databases under this name.
    #[arg(long = "as", value_name = "USER")]
    pub(crate) as_user: Option<OsString>,
    /// Also restore the users who shared transactions with the changes that are undone, their
    /// partners, and so on.
    #[arg(long, conflicts_with = "as_user")]
    pub(crate) with_partners: bool,
    /// Restore only these users, even if their data then no longer fits that of their partners.
    /// Without either option, the command stops if there are partners.
    #[arg(long, conflicts_with_all = ["as_user", "with_partners"])]
    pub(crate) without_partners: bool,
    #[command(flatten)]
    pub(crate) options: CopyOptions,
}

#[derive(Debug, Args)]
pub(crate) struct ForkUserArgs {
    /// The user whose keys and databases are copied. Timers and messages are not.
    pub(crate) user: OsString,
    /// The name of the copy. It replaces the hash tag in the keys.
    pub(crate) new_user: OsString,
    /// Copy the data as it was at this time. [default: now, which needs no archive]
    #[arg(long, value_name = "TIME", value_parser = moments::parse)]
    pub(crate) at: Option<u64>,
    #[command(flatten)]
    pub(crate) options: CopyOptions,
}

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct CopyOptions {
    /// Show the difference, and change nothing.
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Allow a copy to replace the data of a user who has some.
    #[arg(long)]
    pub(crate) replace: bool,
}

#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// Watch the keys that begin with this. [default: all keys]
    pub(crate) prefix: Option<OsString>,
    /// Watch exactly this key.
    #[arg(long, conflicts_with = "prefix")]
    pub(crate) key: Option<OsString>,
    /// Go on after this position. `-o json` prints one with each change, and Ctrl-C prints the last
    /// one.
    #[arg(long)]
    pub(crate) position: Option<String>,
    /// Begin with the changes at this time, such as '10 minutes ago'. [default: now]
    #[arg(long, value_name = "TIME", value_parser = moments::parse, conflicts_with = "position")]
    pub(crate) since: Option<u64>,
    /// Exit after the changes that have happened so far.
    #[arg(long)]
    pub(crate) until_now: bool,
}

/// The nodes have other working directories, so a relative path is made absolute here.
pub(super) fn url(text: &str) -> Result<String, String> {
    let absolute = match text.contains("://") {
        true => text.into(),
        false => std::path::absolute(text).map_err(|error| error.to_string())?,
    };
    let absolute = absolute
        .to_str()
        .ok_or("the working directory's name is not UTF-8")?;
    cirrus_archive::normal_url(absolute).map_err(|failure| failure.message)
}

pub(super) fn retention(text: &str) -> Result<Retention, String> {
    let rule = match text.parse() {
        _ if text == "all" => return Ok(Retention { rule: None }),
        Ok(0) => return Err("must keep at least 1 backup".to_owned()),
        Ok(backups) => Rule::Backups(backups),
        Err(_) => Rule::DurationMs(moments::parse_duration(text)?),
    };
    Ok(Retention { rule: Some(rule) })
}

fn restore_id(text: &str) -> Result<u64, String> {
    match u64::from_str_radix(text, 16) {
        Ok(id) if id != 0 && text.len() == 16 => Ok(id),
        _ => Err("must be 16 hexadecimal digits, as a restore has printed them".to_owned()),
    }
}

fn request_id(text: &str) -> Result<RequestId, String> {
    RequestId::from_text(text).ok_or_else(|| {
        "must be a client's id in hexadecimal, a slash and a number, as in 0a1b/7".to_owned()
    })
}
