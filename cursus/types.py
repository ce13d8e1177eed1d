"""The data types of ``cursus-client``, under the path that it has for them."""

from cursus.official.types import *
