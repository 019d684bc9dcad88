//! Estimates a collection's size from a few of its pages.

use super::{Tree, page};
use crate::{Context, Result};

impl Tree {
    /// Returns the bytes of all pages, as estimated from about `samples` leaves, at least one.
    pub(crate) fn estimate_bytes(&self, context: &Context<'_, '_>, samples: usize) -> Result<u64> {
        let bytes = self.subtree_bytes(context, &self.collection.root, samples)?;
        Ok(bytes.round() as u64)
    }

    fn subtree_bytes(
        &self,
        context: &Context<'_, '_>,
        parent: &[u8],
        samples: usize,
    ) -> Result<f64> {
        if page::is_leaf(parent) {
            return Ok(parent.len() as f64);
        }

        // The samples are spread evenly, since a tree may have regions with different elements.
        let children = Vec::from_iter(page::entries(parent));
        let chosen = samples.min(children.len());
        let mut sampled_bytes = 0.0;
        let mut sampled_elements = 0;
        for index in 0..chosen {
            let number = children[(2 * index + 1) * children.len() / (2 * chosen)].child;
            let child = self.read_page(context, number)?;
            sampled_bytes += self.page_key(number).len() as f64;
            sampled_bytes += self.subtree_bytes(context, &child, samples.div_ceil(chosen))?;
            sampled_elements += page::count(&child);
        }

        let scale = page::count(parent) as f64 / sampled_elements as f64;
        Ok(parent.len() as f64 + sampled_bytes * scale)
    }
}
