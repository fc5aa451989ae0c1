"""Steps in the web UI."""

from playwright.sync_api import Locator, Page

from .logins import PASSWORD


def log_in(page: Page, user: str, password: str = PASSWORD) -> None:
    page.get_by_label("User name").fill(user)
    page.get_by_label("Password").fill(password)
    page.get_by_role("button", name="Log in", exact=True).click()


def submit(page: Page, button: str, **fields: str) -> None:
    for label, value in fields.items():
        page.get_by_role("main").get_by_label(label.replace("_", " "), exact=True).fill(value)
    page.get_by_role("button", name=button).click()


def confirm(within: Locator, button: str) -> None:
    within.get_by_role("button", name=button).click()
    submit(within.page, "Confirm")
