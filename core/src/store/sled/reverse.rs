//! A reverse scan that is built from forward scans.
//!
//! The reverse iterator of sled 0.34.7 guesses a key on the previous page by appending four bytes of 255. If that page
//! starts after the guess, as it can with negative or inverted numbers in keys, the iterator spins and then panics.

use sled::IVec;

/// Returns the last `limit` entries in `start..end`, highest key first. It bisects the range until its top fits a page.
pub(super) fn scan_back(
    tree: &sled::Tree,
    start: &[u8],
    end: &[u8],
    limit: usize,
) -> sled::Result<Vec<(IVec, IVec)>> {
    // The starts of the parts that are left, lowest first. The nearest keys share the longest prefix with `end`.
    let prefixes = (0..end.len()).filter_map(|len| end.get(..len)).filter(|prefix| *prefix > start);
    let mut starts: Vec<_> = std::iter::once(start).chain(prefixes).map(<[u8]>::to_vec).collect();
    let mut end = end.to_vec();
    let mut found = Vec::new();
    while found.len() < limit
        && let Some(start) = starts.pop()
    {
        let page = tree.range(&*start..&*end).take(limit + 1).collect::<sled::Result<Vec<_>>>()?;
        let Some((beyond_page, _)) = page.get(limit) else {
            found.extend(page.into_iter().rev());
            end = start;
            continue;
        };
        let split = loop {
            match midpoint(beyond_page, &end) {
                Some(middle) if tree.range(&*middle..&*end).next().transpose()?.is_none() => end = middle,
                middle => break middle.unwrap_or_else(|| beyond_page.to_vec()),
            }
        };
        starts.extend([start, split]);
    }
    found.truncate(limit);
    Ok(found)
}

/// Returns a key about halfway between two keys, unless they are too close. It is one byte longer than `low`.
fn midpoint(low: &[u8], high: &[u8]) -> Option<Vec<u8>> {
    let mut middle = vec![0; low.len() + 1];
    let mut carry = 0;
    for (at, byte) in middle.iter_mut().enumerate().rev() {
        let digit = |key: &[u8]| key.get(at).copied().map_or(0, u16::from);
        [carry, *byte] = (digit(low) + digit(high) + u16::from(carry)).to_be_bytes();
    }
    for byte in &mut middle {
        (carry, *byte) = (*byte & 1, carry << 7 | *byte >> 1);
    }
    (*low < *middle && *middle < *high).then_some(middle)
}
