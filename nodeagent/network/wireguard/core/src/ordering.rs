//! Order of what a host exchanges with the servers. It has a connection to each, and any of them can be delayed.

use overlay::peers::Registration;

/// Returns `wanted` with its sequence number. `sent` is the last registration of this process, and `stored` the one in
/// the peer list, which can be from an earlier process. So the number needs neither a clock nor a file.
pub fn next_registration(
    wanted: Registration,
    sent: &Registration,
    stored: Option<&Registration>,
) -> Registration {
    let latest = stored.filter(|stored| stored.sequence >= sent.sequence).unwrap_or(sent);
    let same = Registration { sequence: latest.sequence, ..wanted };
    if same == *latest { same } else { Registration { sequence: latest.sequence.saturating_add(1), ..same } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn registration_has_a_higher_number_than_each_different_one() {
        let of =
            |(port, sequence)| Registration { api_port: Some(port), sequence, ..Registration::default() };
        for (wanted, sent, stored, expected) in [
            (1, (0, 0), None, 1),
            (1, (1, 5), Some((2, 4)), 5),
            (2, (1, 5), Some((2, 4)), 6),
            // After a restart.
            (1, (0, 0), Some((1, 7)), 7),
            (1, (1, 5), Some((2, 7)), 8),
            (1, (1, 5), Some((2, 5)), 6),
        ] {
            let next = next_registration(of((wanted, 0)), &of(sent), stored.map(of).as_ref());
            assert_eq!(next, of((wanted, expected)), "{sent:?} {stored:?}");
        }
    }
}
