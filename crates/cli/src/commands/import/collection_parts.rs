//! Joins the lines of a large collection, so that it is stored whole or not at all.

use super::collections::Collection;
use crate::export_format::Part;
use crate::output::cell;

#[derive(Default)]
pub(super) struct CollectionParts {
    unfinished: Option<Unfinished>,
}

struct Unfinished {
    collection: Collection,
    next: Part,
}

impl CollectionParts {
    /// Adds a line's commands. Returns the whole collection after its last line.
    pub(super) fn add(
        &mut self,
        line: Collection,
        part: Part,
    ) -> Result<Option<Collection>, String> {
        let is_continued =
            |earlier: &mut Unfinished| earlier.next == part && earlier.collection.key == line.key;
        let collection = match self.unfinished.take_if(is_continued) {
            Some(Unfinished { mut collection, .. }) => {
                collection.commands.extend(line.commands);
                collection
            }
            None if part.number == 1 && self.unfinished.is_none() => line,
            None => {
                return Err(format!(
                    "part: number {} of key {} is out of order; import the export's lines in \
                     their original order",
                    part.number,
                    cell(&line.key)
                ));
            }
        };
        if part.number == part.of {
            return Ok(Some(collection));
        }

        let next = Part {
            number: part.number + 1,
            ..part
        };
        self.unfinished = Some(Unfinished { collection, next });
        Ok(None)
    }

    /// Fails if a collection has begun, and has not ended.
    pub(super) fn check_is_finished(&self) -> Result<(), String> {
        let Some(Unfinished { collection, next }) = &self.unfinished else {
            return Ok(());
        };
        Err(format!(
            "the export is incomplete: part {} of key {} is missing or damaged; export the data \
             again",
            next.number,
            cell(&collection.key)
        ))
    }
}
