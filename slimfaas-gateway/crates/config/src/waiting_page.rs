//! An installation's own template of the waiting page.

use crate::text::quoted;

/// Maximum size of a template. Each waiting browser gets a copy at every reload.
const BYTES_MAX: usize = 16 * 1024;

/// The placeholder for the attributes of the button of an `OnClick` period.
pub const BUTTON: &str = "{{button}}";

/// The placeholders that the proxy replaces.
pub const PLACEHOLDERS: [&str; 5] = ["{{state}}", "{{title}}", "{{text}}", "{{progress}}", BUTTON];

/// The reason why a template is rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum WaitingPageError {
    /// The template exceeds the size limit.
    #[error("allowed: up to 16 KiB; load images, styles and fonts from https:// URLs")]
    TooLarge,
    /// The template has no tag.
    #[error("allowed: the HTML itself, not a path or a URL")]
    NotHtml,
    /// This text starts like a placeholder.
    #[error("unknown placeholder {}; allowed: {}", quoted(.0), PLACEHOLDERS.join(", "))]
    UnknownPlaceholder(String),
}

pub(crate) fn validate(html: &str) -> Result<(), WaitingPageError> {
    if html.len() > BYTES_MAX {
        return Err(WaitingPageError::TooLarge);
    }
    if !html.contains('<') {
        return Err(WaitingPageError::NotHtml);
    }

    for (start, _) in html.match_indices("{{") {
        let rest = &html[start..];
        let placeholder = rest.split_inclusive("}}").next().unwrap_or(rest);
        if !PLACEHOLDERS.contains(&placeholder) {
            return Err(WaitingPageError::UnknownPlaceholder(placeholder.to_owned()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::WaitingPageError::{NotHtml, TooLarge, UnknownPlaceholder};
    use super::*;

    #[track_caller]
    fn check(html: &str, expected: Option<&WaitingPageError>) {
        assert_eq!(validate(html).err().as_ref(), expected);
    }

    #[test]
    fn rejects_invalid_templates() {
        check("<style>@media print{p{top:0}}</style>{{text}}", None);
        check(&"<".repeat(BYTES_MAX), None);
        check(&"<".repeat(BYTES_MAX + 1), Some(&TooLarge));
        check("/etc/page.html", Some(&NotHtml));
        check(
            "<p>{{text}}{{name}}.",
            Some(&UnknownPlaceholder("{{name}}".into())),
        );
        check("<p>{{text}", Some(&UnknownPlaceholder("{{text}".into())));
    }
}
