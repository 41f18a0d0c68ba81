"""The page of ``examples/web_shop`` in a browser, with requests that go wrong on demand."""

from __future__ import annotations

from typing import Any

from support.waiting import wait_until

_BREAK_REQUESTS = """
const [paths, fault] = arguments;
window.realFetch ??= fetch;
window.brokenRequests = 0;

const hang = (signal) => new Promise((_, reject) => {
  signal?.addEventListener("abort", () => reject(signal.reason));
});

fetch = async (url, options) => {
  if (!new RegExp(`^(${paths})$`).test(url)) return realFetch(url, options);
  if (fault === "loses its answer") await realFetch(url, options);
  brokenRequests++;
  if (fault === "fails") throw new TypeError("Failed to fetch");
  if (fault === "gets a proxy's page") return new Response("<h1>Not found</h1>", {status: 404});
  if (fault === "gets an error") return Response.json({detail: "Slow down"}, {status: 429});
  if (fault === "gets a gateway's 404") return Response.json({detail: "No route"}, {status: 404});
  return hang(options?.signal);
};
"""


class Page:
    """The tab that the browser shows. ``page[name]`` is the element with that id."""

    def __init__(self, browser: Any, url: str) -> None:
        self.browser = browser
        self._url = url
        browser.get(url)

    def __getitem__(self, name: str) -> Any:
        return self.browser.find_element("id", name)

    @property
    def focus(self) -> str:
        """The id of the element that has the keyboard's focus."""
        return self.run("return document.activeElement.id")

    def run(self, script: str, *arguments: Any) -> Any:
        return self.browser.execute_script(script, *arguments)

    def shows(self, text: str, where: str = "status") -> None:
        wait_until(lambda: self[where].text == text, f"the page says {text!r}")

    def buy(self, name: str) -> None:
        self["buyer"].clear()
        self["buyer"].send_keys(name)
        self.double_click("buy")

    def point_at(self, name: str) -> None:
        self._actions().move_to_element(self[name]).perform()

    def click(self) -> None:
        """Click on whatever is under the pointer by now."""
        self._actions().click().perform()

    def double_click(self, name: str) -> None:
        self._actions().double_click(self[name]).perform()

    def press(self, keys: str) -> None:
        self._actions().send_keys(keys).perform()

    def set_width(self, width: int) -> None:
        screen = {"width": width, "height": 700, "deviceScaleFactor": 1, "mobile": False}
        self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)

    def open_tab(self) -> str:
        """Open the shop in a new tab, and return that tab's handle."""
        self.browser.switch_to.new_window("tab")
        self.browser.get(self._url)
        return self.browser.current_window_handle

    def close_and_come_back(self) -> None:
        old = self.browser.current_window_handle
        self.browser.switch_to.new_window("tab")  # the browser would end with its last tab
        new = self.browser.current_window_handle
        self.browser.switch_to.window(old)
        self.browser.close()
        self.browser.switch_to.window(new)
        self.browser.get(self._url)

    def break_requests(self, paths: str, fault: str) -> None:
        """From now on, this tab's requests go wrong if their path matches the regex ``paths``."""
        self.run(_BREAK_REQUESTS, paths, fault)

    def wait_for_broken_request(self) -> None:
        wait_until(lambda: self.run("return brokenRequests"), "a request has gone wrong")

    def repair_requests(self) -> None:
        """Let new requests through. One that hangs already never gets an answer."""
        self.run("fetch = realFetch")

    def _actions(self) -> Any:
        from selenium.webdriver import ActionChains  # only the nightly part has Selenium

        return ActionChains(self.browser, duration=0)
