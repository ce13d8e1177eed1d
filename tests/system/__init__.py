"""Tests with other programs: containers, web servers, Chromium, the wheel, the manual."""
