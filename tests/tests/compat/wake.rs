//! Waking functions.

use anyhow::Result;

use super::fixture::{Fixture, NOT_FOUND, not_allowed};

const NO_CONTENT: &str = "HTTP/1.1 204 No Content\r\ndate: \r\n\r\n";

#[test]
fn waking_is_a_204() -> Result<()> {
    let fixture = Fixture::start()?;
    // SlimFaas (.NET) takes POST and documents GET; here both are taken.
    for method in ["POST", "GET"] {
        // Waking a private function reveals nothing beyond its public status.
        for target in [
            "/wake-function/open",
            "/wake-function/closed",
            "/wake-functions",
            "/wake-functions/",
        ] {
            assert_eq!(
                fixture.exact(method, target)?,
                NO_CONTENT,
                "{method} {target}"
            );
        }
        for target in [
            "/wake-function/absent",
            "/wake-function/",
            "/wake-function/open/x",
            "/wake-functions//",
        ] {
            assert_eq!(
                fixture.exact(method, target)?,
                NOT_FOUND,
                "{method} {target}"
            );
        }
    }
    for target in ["/wake-function/open", "/wake-functions"] {
        assert_eq!(
            fixture.exact("DELETE", target)?,
            not_allowed("GET, POST"),
            "{target}"
        );
    }
    Ok(())
}
