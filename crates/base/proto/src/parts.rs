//! Divides what is too large for one message or one line.

/// Cuts items into parts, each of which ends with the item that takes it to `target_bytes`. Without
/// items, returns one empty part.
pub fn cut_into_parts<Item>(
    items: impl IntoIterator<Item = Item>,
    target_bytes: usize,
    size_bytes: impl Fn(&Item) -> usize,
) -> Vec<Vec<Item>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut part_bytes = 0;
    for item in items {
        if part_bytes >= target_bytes {
            parts.push(std::mem::take(&mut part));
            part_bytes = 0;
        }
        part_bytes += size_bytes(&item);
        part.push(item);
    }
    parts.push(part);
    parts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_part_ends_with_the_item_that_fills_it() {
        let cut = |sizes: Vec<usize>| cut_into_parts(sizes, 10, |size_bytes| *size_bytes);
        assert_eq!(cut(vec![1, 10, 2, 3]), [vec![1, 10], vec![2, 3]]);
        assert_eq!(cut(vec![10]), [vec![10]]);
        assert_eq!(cut(Vec::new()), [Vec::<usize>::new()]);
    }
}
