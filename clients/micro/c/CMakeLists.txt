# In ESP-IDF, this folder is a component. In the Pico SDK and other projects, add_subdirectory()
# gives the target `hierfl`. On its own, it also builds the program `board` for this machine.
cmake_minimum_required(VERSION 3.13)

file(GLOB library_sources "${CMAKE_CURRENT_LIST_DIR}/src/*.c")

if(ESP_PLATFORM)
  idf_component_register(SRCS ${library_sources} INCLUDE_DIRS src)
  return()
endif()

project(hierfl C)

add_library(hierfl STATIC ${library_sources})
target_include_directories(hierfl PUBLIC src)
target_compile_features(hierfl PUBLIC c_std_99)
target_link_libraries(hierfl PUBLIC m)

if(NOT CMAKE_SOURCE_DIR STREQUAL PROJECT_SOURCE_DIR)
  return()
endif()

if(NOT CMAKE_BUILD_TYPE)
  set(CMAKE_BUILD_TYPE Release)
endif()

add_executable(board posix/board.c posix/connection.c posix/csv_rows.c posix/files.c)
target_link_libraries(board PRIVATE hierfl)

set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS src/hierfl_settings.h)
file(STRINGS src/hierfl_settings.h uses_tls REGEX "^#define HIERFL_USES_TLS 1")
if(uses_tls)
  find_path(MBEDTLS_INCLUDE_DIR mbedtls/ssl.h)
  find_library(MBEDTLS_LIBRARY mbedtls)
  find_library(MBEDX509_LIBRARY mbedx509)
  find_library(MBEDCRYPTO_LIBRARY NAMES tfpsacrypto mbedcrypto NAMES_PER_DIR)
  if(NOT (MBEDTLS_INCLUDE_DIR AND MBEDTLS_LIBRARY AND MBEDX509_LIBRARY AND MBEDCRYPTO_LIBRARY))
    message(FATAL_ERROR "security.certs needs mbedTLS: install it (Debian: libmbedtls-dev)")
  endif()
  target_sources(board PRIVATE posix/tls.c)
  target_include_directories(board PRIVATE ${MBEDTLS_INCLUDE_DIR})
  target_link_libraries(board PRIVATE ${MBEDTLS_LIBRARY} ${MBEDX509_LIBRARY} ${MBEDCRYPTO_LIBRARY})
endif()
