//! Parses `--client-share`, which limits the requests that one client has in progress.
//!
//!     off
//!     on
//!     slots=32,by=client      an omitted part has the value shown
//!
//! Not here: enforcing it (`request/admission/fair_share`).

const SLOTS_MAX: u32 = 65_536;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientShare {
    /// The size of each share. A small request takes one slot.
    pub slots: u32,
    pub by: ShareBy,
}

/// Which requests have a share in common.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShareBy {
    /// The user; without one the certificate's common name; without that the IP address.
    Client,
    Connection,
    /// This many segments of the request's first key.
    Prefix(usize),
}

/// None for `off`.
pub(crate) fn parse(text: &str) -> Result<Option<ClientShare>, String> {
    let mut share = ClientShare {
        slots: 32,
        by: ShareBy::Client,
    };
    // Helm turns a bare `off` or `on` into a boolean.
    match text.trim() {
        "off" | "false" => return Ok(None),
        "on" | "true" => return Ok(Some(share)),
        _ => {}
    }
    for part in text.split(',').map(str::trim) {
        match part.split_once('=') {
            Some(("slots", value)) => {
                let slots = value.parse().ok().filter(|n| (1..=SLOTS_MAX).contains(n));
                share.slots =
                    slots.ok_or_else(|| format!("slots must be from 1 to {SLOTS_MAX}"))?;
            }
            Some(("by", value)) => {
                share.by =
                    parse_by(value).ok_or("by must be client, connection or prefix:DEPTH")?;
            }
            _ => {
                return Err(format!(
                    "\"{part}\" is none of off, on, slots=NUMBER and by=KIND"
                ));
            }
        }
    }
    Ok(Some(share))
}

fn parse_by(text: &str) -> Option<ShareBy> {
    match text {
        "client" => Some(ShareBy::Client),
        "connection" => Some(ShareBy::Connection),
        _ => {
            let depth = text.strip_prefix("prefix:")?.parse().ok()?;
            (depth > 0).then_some(ShareBy::Prefix(depth))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_share_is_off_or_parts_with_defaults() {
        let share = |slots, by| Ok(Some(ClientShare { slots, by }));
        assert_eq!(parse(crate::config::flags::CLIENT_SHARE.default), Ok(None));
        assert_eq!(parse("on"), share(32, ShareBy::Client));
        assert_eq!(parse("by=connection"), share(32, ShareBy::Connection));
        assert_eq!(parse("by=prefix:2, slots=8"), share(8, ShareBy::Prefix(2)));
        for bad in [
            "",
            "8",
            "slots=0",
            "slots=-1",
            "by=prefix",
            "by=prefix:0",
            "on,off",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }
}
