//! Time zones by name, and local times. Pure.

use chrono::{DateTime, MappedLocalTime, NaiveDateTime, TimeZone, Utc};
use chrono_tz::{GapInfo, TZ_VARIANTS, Tz};

/// Looks up a time zone by its IANA name, ignoring case.
pub fn named(name: &str) -> Option<Tz> {
    TZ_VARIANTS
        .iter()
        .find(|zone| zone.name().eq_ignore_ascii_case(name.trim()))
        .copied()
}

/// Returns the first instant with the local time `wall` or later.
pub fn instant(zone: Tz, wall: NaiveDateTime) -> Option<DateTime<Utc>> {
    let instant = match zone.from_local_datetime(&wall) {
        MappedLocalTime::Single(once) => once,
        MappedLocalTime::Ambiguous(first, _second) => first,
        MappedLocalTime::None => GapInfo::new(&wall, &zone)?.end?,
    };
    Some(instant.to_utc())
}
