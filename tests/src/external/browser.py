"""Drives one page of Chromium with Playwright, for `browser.rs`.

Each line of the input is a JSON array with the name of a method of `Browser` and its arguments. Each
line of the output is {"Ok": result} or {"Err": message}.
"""

import json
import re
import sys

from playwright.sync_api import Error, sync_playwright

# For an element to appear on a busy machine.
TIMEOUT_MILLISECONDS = 90_000
# Screens narrower than this many pixels are emulated as phones.
PHONE_WIDTH_LIMIT = 500


class Browser:
    def __init__(self, page):
        self.page = page
        self.frame = page.main_frame
        self.devtools = page.context.new_cdp_session(page)
        self.devtools.send("Page.enable")
        self.devtools.send("Network.enable")
        self.messages = []
        self.requests = []

        page.set_default_timeout(TIMEOUT_MILLISECONDS)
        page.on("console", lambda message: self.messages.append(message.text))
        page.on("pageerror", lambda error: self.messages.append(str(error)))
        page.on("request", lambda request: self.requests.append(request.url))

    def call(self, method, parameters):
        return self.devtools.send(method, parameters)

    def open(self, url):
        self.page.goto("about:blank")
        self.page.goto(url, wait_until="domcontentloaded")

    def evaluate(self, script):
        return self.frame.evaluate(script)

    def enter_frame(self, selector):
        self.frame = self.page.wait_for_selector(selector).content_frame()

    def leave_frame(self):
        self.frame = self.page.main_frame

    def see(self, selector, text):
        words = [re.escape(word) for word in text.split(" ")]
        element = self.frame.locator(selector, has_text=re.compile(r"\s+".join(words)))
        try:
            return re.sub(r"\s+", " ", element.first.text_content())
        except Error as error:
            page = self.evaluate("document.body?.innerText")
            raise Error(f"{error.message}\nThe page shows: {page}") from error

    def click(self, selector, text):
        candidates = self.frame.locator(selector)
        by_text = candidates.filter(has_text=re.compile(rf"^\s*{re.escape(text)}\s*$"))
        by_label = candidates.and_(self.frame.get_by_label(text, exact=True))
        by_text.or_(by_label).first.click()

    def enter(self, selector, text):
        self.frame.locator(selector).fill(text)

    def set_screen(self, width, height, is_dark):
        is_phone = width < PHONE_WIDTH_LIMIT
        scale = 2 if is_phone else 1
        metrics = {"width": width, "height": height, "deviceScaleFactor": scale, "mobile": is_phone}
        self.call("Emulation.setDeviceMetricsOverride", metrics)
        self.page.emulate_media(color_scheme="dark" if is_dark else "light")

    def problems(self, origin):
        allowed = (origin, "about:", "blob:", "data:")
        strays = [f"a request to {url}" for url in self.requests if not url.startswith(allowed)]
        problems = self.messages + strays

        self.messages = []
        self.requests = []
        return problems


with sync_playwright() as playwright:
    chromium = playwright.chromium.launch(executable_path=sys.argv[1])
    browser = Browser(chromium.new_page(no_viewport=True))

    for line in sys.stdin:
        method, *arguments = json.loads(line)
        try:
            answer = {"Ok": getattr(browser, method)(*arguments)}
        except Error as error:
            answer = {"Err": error.message}
        print(json.dumps(answer), flush=True)
