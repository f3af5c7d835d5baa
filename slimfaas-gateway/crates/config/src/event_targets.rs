//! `SLIMFAAS_SUBSCRIBE_EVENTS`: external event subscribers, as `event=>url1;url2,event2=>url3`.
//! Pure.

use serde::Serialize;
use slimfaas_model::address::BaseUrl;
use slimfaas_model::visibility::Visibility;

use crate::text::entries;
use crate::url_template::{UrlTemplate, UrlValues};

const TARGETS_MAX: usize = 256;

const PRIVATE: &str = "private:";
const PUBLIC: &str = "public:";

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
pub(crate) fn parse(text: &str) -> Result<Vec<EventTarget>, String> {
    let mut targets: Vec<EventTarget> = Vec::new();
    for entry in entries(text) {
        let invalid =
            |why: &str| format!("allowed: event=>url;url, separated by commas; {why} in {entry:?}");
        let (event, urls) = entry
            .split_once("=>")
            .ok_or_else(|| invalid("there is no =>"))?;
        let (visibility, event) = split_visibility(event.trim());
        if event.is_empty() {
            return Err(invalid("there is no event"));
        }
        let mut urls = urls
            .split(';')
            .map(str::trim)
            .filter(|url| !url.is_empty())
            .peekable();
        if urls.peek().is_none() {
            return Err(invalid("there is no URL"));
        }
        for url in urls {
            let target = target(event, visibility, url).map_err(|why| invalid(&why))?;
            if !targets.contains(&target) {
                targets.push(target);
            }
        }
    }
    if targets.len() > TARGETS_MAX {
        return Err(format!("allowed: at most {TARGETS_MAX} URLs"));
    }
    Ok(targets)
}

fn target(event: &str, visibility: Visibility, url: &str) -> Result<EventTarget, String> {
    if url.contains(['{', '}']) {
        return Err("a URL has placeholders".to_owned());
    }
    let target =
        UrlTemplate::parse(url).and_then(|template| template.target(&UrlValues::default()));
    let url = target.map_err(|error| format!("a URL cannot be used ({error})"))?;
    Ok(EventTarget {
        event: event.to_owned(),
        visibility,
        url,
    })
}

fn split_visibility(event: &str) -> (Visibility, &str) {
    for (prefix, visibility) in [(PRIVATE, Visibility::Private), (PUBLIC, Visibility::Public)] {
        if let Some(start) = event.get(..prefix.len())
            && start.eq_ignore_ascii_case(prefix)
        {
            return (visibility, event[prefix.len()..].trim());
        }
    }
    (Visibility::Public, event)
}

#[cfg(test)]
mod tests {
    use slimfaas_model::address::Address;

    use super::*;

    #[test]
    fn targets_of_events() {
        let target = |event: &str, visibility, address: &str, base_path: Option<&str>| {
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
        };
        use Visibility::{Private, Public};
        assert_eq!(
            parse(
                "reload=>http://127.0.0.1:5002;http://audit/in/ , Private:pay=>http://ledger:8080/v1,"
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
        for (text, why) in [
            ("reload", "there is no =>"),
            ("=>http://x", "there is no event"),
            ("Private:=>http://x", "there is no event"),
            ("a=>", "there is no URL"),
            ("a=>ftp://x", "http://"),
            ("a=>http://x?token=1", "is not a"),
            ("a=>http://{pod_ip}", "placeholders"),
        ] {
            let message = parse(text).expect_err(text);
            assert!(message.contains(why), "{text}: {message}");
        }
        let many = |count: usize| {
            (1..=count)
                .map(|n| format!("e=>http://h:{n}"))
                .collect::<Vec<_>>()
                .join(",")
        };
        assert!(parse(&many(TARGETS_MAX)).is_ok());
        assert!(parse(&many(TARGETS_MAX + 1)).is_err());
    }
}
