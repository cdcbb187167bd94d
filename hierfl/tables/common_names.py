"""Frequent names and titles of people, which tell Ana Lindqvist from Light Rain.

Names that are also usual as words, places or products, such as Mark, Victoria and Adam, are absent.
"""

import re
from unicodedata import normalize

_TITLED_NAME_PATTERN = re.compile(r"(^|, ?)(mr|mrs|dr|prof|herr|frau|mme|sra)[. ]+[a-z]")
"""A title alone is a category, as a form of address or as the MR of a scanner."""

_GIVEN_NAMES = """
    aaron abdul ahmad ahmed aisha alan alejandro alex alexander ali alice amanda amina amir amit amy
    ana andrea andreas andrew angela anil anita ann anna anne anthony antonio arjun ashley ayse
    barbara ben benjamin betty bob brian camille carla carlos carmen carol catherine charles chen
    chidi chloe chris christopher claire clara claudia daniel dave david deborah dennis diana diego
    dmitri donald donna dorothy edward elena eli elizabeth ella emily emma eric erik eva eve fatima
    fatma felix fernando francesca francesco gary george giovanni giulia giuseppe greta hana hanna
    hannah hans hassan helen henry hiroshi hugo ian ibrahim igor ines ingrid irina isabel isabella
    ivan jack jacob james jane jason javier jean jeffrey jennifer jessica joao joe johan johannes
    john jonas jonathan jorge jose joseph joshua juan julia julie karen karin karl katarzyna kate
    kenji kenneth kevin klaus kofi kwame lars laura lea leila lena liam linda lisa louis luca lucas
    lucia lucy luis lukas manuel marco margaret maria marie mario marta martha martin mary mateo
    matthew maya mehmet mei melissa mia michael michelle miguel mike mohamed mohammad mohammed
    monica monika muhammad mustafa nadia nancy natalia ngozi nicholas nicolas nicole nina noah nora
    olga oliver olivia omar oscar pablo patricia patrick paul paula pedro peter petra pierre piotr
    priya rachel rafael rahul raj ravi rebecca richard robert roberto ronald ruth ryan sabine samuel
    sandra sanjay sara sarah scott sergei sharon simon sofia sophia sophie stefan stephanie stephen
    steve steven sunita susan sven thomas tim timothy tom ursula wei william wolfgang yuki yusuf
    zainab zoe
"""

_FAMILY_NAMES = """
    anderson andersson becker choi davis doe dubois fernandez fischer garcia gonzalez gupta hansen
    hernandez huang ivanov jensen johansson johnson jones khan kim kowalski kumar lee liu lopez
    martinez meyer miller mueller muller nguyen novak okafor patel perez rodriguez rossi sanchez
    sato schmidt schneider sharma silva singh smith tanaka taylor thompson wagner wang weber
    williams wilson wu yang yilmaz zhang zhao
"""

_NAMES = frozenset(f"{_GIVEN_NAMES} {_FAMILY_NAMES}".split())


def begins_with_name(text: str) -> bool:
    """Return whether a text, or its part after a comma, begins with a frequent or titled name.

    >>> [*map(begins_with_name, ("José Quispe", "LINDQVIST, Ana", "Dr. Oz", "San Jose", "DR-2"))]
    [True, True, True, False, False]
    """
    letters = normalize("NFKD", text).encode("ascii", "ignore").decode().lower()
    first_words = re.findall(r"(?:^|, ?)([a-z]+)", letters)
    if re.search(r"\d", text):
        return False
    return bool(_TITLED_NAME_PATTERN.search(letters)) or not _NAMES.isdisjoint(first_words)
