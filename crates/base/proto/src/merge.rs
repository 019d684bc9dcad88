//! Scans a state together with newer changes, as if the changes had been applied.

use std::ops::ControlFlow;

/// The callback that a scan calls for each pair: `&mut |key, value| …`. If it returns `Break`, the
/// scan ends.
pub type Visit<'a> = &'a mut (dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a);

/// Runs the scan `base` with `changes` on top. `changes` must be inside its range, in key order,
/// with at most one for each key. A change without a value hides the key.
///
/// # Errors
/// Those of `base`.
pub fn scan_merged<'c, E>(
    base: impl FnOnce(Visit<'_>) -> Result<(), E>,
    changes: impl Iterator<Item = (&'c [u8], Option<&'c [u8]>)>,
    visit: Visit<'_>,
) -> Result<(), E> {
    let mut changes = changes.peekable();
    if changes.peek().is_none() {
        return base(visit);
    }

    // Visits the changes up to a key of the base, and then that key, unless it is changed itself.
    let mut visit_up_to = |key: &[u8], value: &[u8]| -> ControlFlow<()> {
        while let Some((changed_key, change)) =
            changes.next_if(|(changed_key, _)| *changed_key <= key)
        {
            if let Some(new_value) = change {
                visit(changed_key, new_value)?;
            }
            if changed_key == key {
                return ControlFlow::Continue(());
            }
        }
        visit(key, value)
    };

    let mut has_stopped = false;
    base(&mut |key, value| {
        let flow = visit_up_to(key, value);
        has_stopped = flow.is_break();
        flow
    })?;
    if has_stopped {
        return Ok(());
    }

    // The remaining changes come after the last key of the base.
    for (key, change) in changes {
        if let Some(value) = change
            && visit(key, value).is_break()
        {
            break;
        }
    }
    Ok(())
}
