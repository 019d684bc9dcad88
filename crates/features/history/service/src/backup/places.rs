//! Remembers the URLs with encrypted backups, at which the nodes keep the key ring current.

use cirrus_proto::internal::v1::{BackupTarget, EarlierPlace, StoredBackups};
use prost::Message as _;

/// Room for about 100 usual URLs. The whole record must stay below 16 KiB.
const EARLIER_PLACES_BYTES_MAX: usize = 6 << 10;

/// Notes the URL of a backup that was just completed with this version of the key ring.
pub(super) fn note_backup(
    backups: &mut StoredBackups,
    completed: BackupTarget,
    key_ring_version: u64,
    events: &mut Vec<String>,
) {
    let url = completed.url.clone();
    backups.earlier_places.retain(|place| place.url != url);

    // Beside an archive, no erasure waits for the URL of a single backup.
    let earlier = if completed.is_archive || backups.archive().is_none() {
        let displaced = backups.newest_place.replace(completed);
        displaced.filter(|displaced| displaced.url != url)
    } else {
        Some(completed)
    };
    let Some(earlier) = earlier else { return };

    let places = &mut backups.earlier_places;
    places.retain(|place| place.url != earlier.url);
    places.push(EarlierPlace {
        archive_id: earlier.archive_id,
        url: earlier.url,
        key_ring_version,
    });

    let mut forgotten = Vec::new();
    while places.iter().map(EarlierPlace::encoded_len).sum::<usize>() > EARLIER_PLACES_BYTES_MAX {
        forgotten.push(places.remove(0));
    }
    events.extend(forgotten.iter().map(|place| no_longer_renewed(&place.url)));
}

/// Stops renewing the key ring at a URL. Returns false if the cluster was not doing that.
pub(super) fn forget(backups: &mut StoredBackups, url: &str, events: &mut Vec<String>) -> bool {
    let newest = backups.newest_place.take_if(|place| place.url == url);
    let earlier_count = backups.earlier_places.len();
    backups.earlier_places.retain(|place| place.url != url);

    let was_known = newest.is_some() || backups.earlier_places.len() < earlier_count;
    if was_known {
        events.push(no_longer_renewed(url));
    }
    was_known
}

fn no_longer_renewed(url: &str) -> String {
    format!("the cluster no longer renews the key ring at {url}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn back_up_once(backups: &mut StoredBackups, url: &str) -> Vec<String> {
        let completed = BackupTarget {
            url: url.to_owned(),
            ..BackupTarget::default()
        };
        let mut events = Vec::new();
        note_backup(backups, completed, 1, &mut events);
        events
    }

    #[test]
    fn each_url_is_remembered_once_until_it_is_stopped() {
        let mut backups = StoredBackups::default();
        for url in ["/a", "/b", "/a", "/a", "/c"] {
            back_up_once(&mut backups, url);
        }
        let earlier_urls = backups.earlier_places.iter().map(|place| &place.url);
        assert!(earlier_urls.eq(["/b", "/a"]));

        for (url, was_known) in [("/b", true), ("/b", false), ("/c", true)] {
            assert_eq!(forget(&mut backups, url, &mut Vec::new()), was_known);
        }
    }

    #[test]
    fn daily_urls_do_not_outgrow_the_record() {
        let mut backups = StoredBackups::default();
        let mut events = Vec::new();
        for day in 0..1000 {
            events = back_up_once(&mut backups, &format!("s3://backups/cirrus/{day:04}"));
        }
        assert!(backups.earlier_places.len() >= 100 && backups.encoded_len() < 8 << 10);
        assert_eq!(events.len(), 1);
    }
}
