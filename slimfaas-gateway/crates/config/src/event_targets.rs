//! `SLIMFAAS_SUBSCRIBE_EVENTS`: external event subscribers, as `event=>url1;url2,event2=>url3`.
//! Pure.

use serde::Serialize;
use slimfaas_model::access::visibility::Visibility;
use slimfaas_model::net::address::BaseUrl;

use crate::text::entries;
use crate::url_template::{UrlError, UrlTemplate, UrlValues};

const TARGETS_MAX: usize = 256;

const SYNTAX: &str = "allowed: event=>url;url, separated by commas";

/// The reason why the list of event targets is rejected. An entry is named by its number, from 1,
/// since any part of a webhook's URL may be a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum EventTargetError {
    /// The separator between event and URLs is missing.
    #[error("{SYNTAX}; there is no => in entry {0}")]
    NoSeparator(usize),
    /// The event's name is empty.
    #[error("{SYNTAX}; there is no event in entry {0}")]
    NoEvent(usize),
    /// The list of URLs is empty.
    #[error("{SYNTAX}; there is no URL in entry {0}")]
    NoUrl(usize),
    /// A URL has placeholders, which have values only for functions.
    #[error("{SYNTAX}; a URL has placeholders in entry {0}")]
    Placeholders(usize),
    /// A URL is malformed.
    #[error("{SYNTAX}; a URL cannot be used ({1}) in entry {0}")]
    Url(usize, UrlError),
    /// The list has too many targets.
    #[error("allowed: at most {TARGETS_MAX} URLs")]
    TooMany,
}

/// An external subscriber to one event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct EventTarget {
    /// Name of the event.
    pub event: String,
    /// Callers that may publish the event to this target.
    #[serde(skip)]
    pub visibility: Visibility,
    /// URL to which the event's path is appended.
    pub url: BaseUrl,
}

/// Parses the targets. Events without the prefix `Private:` may be published by every client of the
/// gateway.
pub(crate) fn parse(text: &str) -> Result<Vec<EventTarget>, EventTargetError> {
    let mut targets = Vec::new();
    for (entry, number) in entries(text).zip(1..) {
        for target in parse_entry(entry, number)? {
            if !targets.contains(&target) {
                targets.push(target);
            }
        }
    }

    if targets.len() > TARGETS_MAX {
        return Err(EventTargetError::TooMany);
    }
    Ok(targets)
}

/// Parses `event=>url;url`.
fn parse_entry(entry: &str, number: usize) -> Result<Vec<EventTarget>, EventTargetError> {
    let Some((event, urls)) = entry.split_once("=>") else {
        return Err(EventTargetError::NoSeparator(number));
    };
    let (visibility, event) = split_visibility(event.trim());
    if event.is_empty() {
        return Err(EventTargetError::NoEvent(number));
    }

    let mut targets = Vec::new();
    for url in urls.split(';').map(str::trim).filter(|url| !url.is_empty()) {
        targets.push(EventTarget {
            event: event.to_owned(),
            visibility,
            url: parse_url(url, number)?,
        });
    }

    if targets.is_empty() {
        return Err(EventTargetError::NoUrl(number));
    }
    Ok(targets)
}

fn parse_url(url: &str, number: usize) -> Result<BaseUrl, EventTargetError> {
    if url.contains(['{', '}']) {
        return Err(EventTargetError::Placeholders(number));
    }

    UrlTemplate::parse(url)
        .and_then(|template| template.target(&UrlValues::default()))
        .map_err(|error| EventTargetError::Url(number, error))
}

fn split_visibility(event: &str) -> (Visibility, &str) {
    if let Some((prefix, name)) = event.split_once(':')
        && let Ok(visibility) = prefix.parse()
    {
        return (visibility, name.trim());
    }
    (Visibility::Public, event)
}

#[cfg(test)]
mod tests {
    use slimfaas_model::net::address::Address;

    use super::*;

    fn target(
        event: &str,
        visibility: Visibility,
        address: &str,
        base_path: Option<&str>,
    ) -> EventTarget {
        let address = match address.parse() {
            Ok(socket) => Address::Socket(socket),
            Err(_) => {
                let (host, port) = address.split_once(':').expect("a port");
                Address::Host(host.into(), port.parse().expect("a port"))
            }
        };

        let url = BaseUrl {
            path: base_path.map(Into::into),
            ..BaseUrl::http(address)
        };
        EventTarget {
            event: event.to_owned(),
            visibility,
            url,
        }
    }

    fn many(count: usize) -> String {
        (1..=count)
            .map(|port| format!("e=>http://h:{port},"))
            .collect()
    }

    #[test]
    fn targets_of_events() {
        use Visibility::{Private, Public};

        assert_eq!(
            parse(
                "reload=>http://127.0.0.1:5002;http://audit/in/ , \
                 Private:pay=>http://ledger:8080/v1,"
            ),
            Ok(vec![
                target("reload", Public, "127.0.0.1:5002", None),
                target("reload", Public, "audit:80", Some("/in")),
                target("pay", Private, "ledger:8080", Some("/v1")),
            ])
        );

        assert_eq!(
            parse("a=>http://x;http://x/"),
            Ok(vec![target("a", Public, "x:80", None)])
        );
        assert_eq!(
            parse("public:a:b=>http://x"),
            Ok(vec![target("a:b", Public, "x:80", None)])
        );
    }

    #[test]
    fn rejects_invalid_and_surplus_targets() {
        for (text, why) in [
            ("reload", "there is no =>"),
            ("=>http://x", "there is no event"),
            ("Private:=>http://x", "there is no event"),
            ("a=>", "there is no URL"),
            ("a=>ftp://x", "http://"),
            ("a=>http://x?token=1", "is not a"),
            ("a=>http://{pod_ip}", "placeholders"),
        ] {
            let message = parse(text).expect_err(text).to_string();
            assert!(message.contains(why), "{text}: {message}");
        }

        assert!(parse(&many(TARGETS_MAX)).is_ok());
        assert!(parse(&many(TARGETS_MAX + 1)).is_err());
    }
}
